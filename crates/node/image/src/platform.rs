//! Which platforms of an image index run on this machine. Source: containerd `platforms.Only` and `Normalize`.

use serde::{Deserialize, Serialize};

use crate::{Error, ImageConfig, Result};

/// Source: Go's `GOARCH` values for Linux.
const ARCHITECTURES: &str = "386 amd64 arm arm64 loong64 mips mips64 mips64le mipsle ppc64 ppc64le riscv64 s390x";

/// The kind of machine that an image is for.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    /// The `GOOS` name, such as `linux`.
    pub os: String,
    /// The `GOARCH` name, such as `amd64`.
    pub architecture: String,
    /// The variant of the CPU, such as `v7`; may be empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub variant: String,
}

impl Platform {
    /// Returns the platform of this machine.
    #[must_use]
    pub fn native() -> Self {
        Self::linux(coracle_host::info::architecture(), "")
    }

    /// Parses `[linux/]ARCHITECTURE[/VARIANT]`, or `linux` for this machine.
    pub fn parse(text: &str) -> Result<Self> {
        let lower = text.to_ascii_lowercase();
        let platform = match lower.split('/').collect::<Vec<_>>().as_slice() {
            ["linux"] => Some(Self::native()),
            ["linux", architecture] | [architecture] => Some(Self::linux(architecture, "")),
            ["linux", architecture, variant] => Some(Self::linux(architecture, variant)),
            _ => None,
        };
        let is_known = |it: &Self| {
            ARCHITECTURES.split(' ').any(|known| known == it.architecture)
                && it.variant.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'.')
        };
        let invalid = || Error::InvalidReference(format!("{text:?} is not one platform of Linux, such as linux/arm64"));
        platform.filter(is_known).ok_or_else(invalid)
    }

    /// Returns whether this has the architecture of this machine, in any variant.
    #[must_use]
    pub fn is_native(&self) -> bool {
        self.architecture == coracle_host::info::architecture()
    }

    /// Returns whether an image can stand for this platform.
    #[must_use]
    pub fn accepts(&self, image: &ImageConfig) -> bool {
        Self::linux(&image.architecture, &image.variant).rank_for(self).is_some()
    }

    /// Says why an image is for another platform, if it is. Unlike [`Self::accepts`], this allows an image that states no
    /// architecture, and for this machine any image that runs on it.
    #[must_use]
    pub fn mismatch(&self, name: &str, image: &ImageConfig) -> Option<String> {
        let mut own = Self::linux(&image.architecture, &image.variant);
        if !image.os.is_empty() {
            own.os = image.os.to_ascii_lowercase();
        }

        let runs_here = own.is_native() || own.rank(&self.architecture).is_some();
        let suits = own.architecture.is_empty() || self.accepts(image) || (self.is_native() && runs_here);
        (!suits || own.os != self.os).then(|| format!("image {name} is for {own}, not for {self}"))
    }

    fn linux(architecture: &str, variant: &str) -> Self {
        let name = Self { os: String::new(), architecture: architecture.into(), variant: variant.into() }.normalized();
        let (architecture, variant) = name.split_once('/').unwrap_or((&name, ""));
        Self { os: "linux".into(), architecture: architecture.into(), variant: variant.into() }
    }

    /// Like [`Self::rank`], among the variants of the wanted architecture: the latest that is not later is best.
    pub(crate) fn rank_for(&self, wanted: &Self) -> Option<u32> {
        let own = Self::linux(&self.architecture, &self.variant);
        let level = |it: &Self| it.variant.chars().find_map(|character| character.to_digit(10)).unwrap_or(0);
        let is_linux = self.os.is_empty() || self.os.eq_ignore_ascii_case("linux");
        level(wanted).checked_sub(level(&own)).filter(|_| is_linux && own.architecture == wanted.architecture)
    }

    /// Returns how well the platform suits a Linux host of the given architecture: 0 is best, `None` does not run.
    pub(crate) fn rank(&self, host_architecture: &str) -> Option<usize> {
        let native = [host_architecture];
        let supported: &[&str] = match host_architecture {
            "amd64" => &["amd64", "386"],
            "arm64" => &["arm64", "arm/v8", "arm/v7", "arm/v6", "arm/v5"],
            "arm" => &["arm/v7", "arm/v6", "arm/v5"],
            _ => &native,
        };
        let name = self.normalized();
        let is_linux = self.os.is_empty() || self.os.eq_ignore_ascii_case("linux");
        supported.iter().position(|candidate| is_linux && *candidate == name)
    }

    /// Returns `architecture[/variant]` with aliases and default variants resolved.
    fn normalized(&self) -> String {
        let architecture = self.architecture.to_ascii_lowercase();
        let variant = self.variant.to_ascii_lowercase();
        let (architecture, variant) = match (architecture.as_str(), variant.trim_start_matches('v')) {
            ("i386" | "386", _) => ("386", ""),
            ("x86_64" | "x86-64" | "amd64", variant) => ("amd64", if variant == "1" { "" } else { variant }),
            ("aarch64" | "arm64", variant) => ("arm64", if matches!(variant, "8" | "8.0") { "" } else { variant }),
            ("armhf", _) | ("arm", "") => ("arm", "7"),
            ("armel", _) => ("arm", "6"),
            other => other,
        };
        if variant.is_empty() { architecture.to_owned() } else { format!("{architecture}/v{variant}") }
    }
}

impl std::fmt::Display for Platform {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.os, self.normalized())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_aliases_and_picks_the_closest_variant() {
        let parse = |text| Platform::parse(text).map(|platform| platform.to_string()).ok();
        for (text, expected) in
            [("Linux/x86_64/v2", "linux/amd64/v2"), ("aarch64", "linux/arm64"), ("linux/arm", "linux/arm/v7")]
        {
            assert_eq!(parse(text).as_deref(), Some(expected));
        }
        assert_eq!(["", "windows/amd64", "linux/z80", "linux/amd64,linux/arm64"].map(parse), [None, None, None, None]);
        let rank = |own| Platform::parse(own).unwrap().rank_for(&Platform::parse("linux/arm/v6").unwrap());
        assert_eq!(["linux/arm/v5", "armel", "arm", "arm64"].map(rank), [Some(1), Some(0), None, None]);
    }

    #[test]
    fn falls_back_to_compatible_architectures() {
        for (host, os, architecture, variant, expected) in [
            ("amd64", "linux", "amd64", "", Some(0)),
            ("amd64", "Linux", "x86_64", "v1", Some(0)),
            ("amd64", "linux", "i386", "", Some(1)),
            ("amd64", "linux", "amd64", "v3", None),
            ("amd64", "windows", "amd64", "", None),
            ("amd64", "unknown", "unknown", "", None),
            ("amd64", "linux", "arm64", "", None),
            ("arm64", "linux", "aarch64", "8", Some(0)),
            ("arm64", "linux", "arm", "", Some(2)),
            ("arm64", "linux", "arm", "v6", Some(3)),
            ("arm64", "linux", "arm64", "v9", None),
            ("riscv64", "linux", "riscv64", "", Some(0)),
        ] {
            let platform = Platform { os: os.into(), architecture: architecture.into(), variant: variant.into() };
            assert_eq!(platform.rank(host), expected, "{platform} on {host}");
        }
    }
}
