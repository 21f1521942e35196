//! Which platforms of an image index run on this machine. Source: containerd `platforms.Only` and `Normalize`.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Platform {
    pub os: String,
    pub architecture: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub variant: String,
}

impl Platform {
    /// Returns how well the platform suits a Linux host of the given architecture: 0 is best, `None` does not run.
    pub fn rank(&self, host_architecture: &str) -> Option<usize> {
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
        let (architecture, variant) = (self.architecture.to_ascii_lowercase(), self.variant.to_ascii_lowercase());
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
