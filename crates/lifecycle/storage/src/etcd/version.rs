//! Finds the `etcd` program, and decides whether its version may run on this member's data and beside the other members.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use tokio::process::Command;
use tokio::time::timeout;

const OLDEST: Version = Version(3, 5, 0);
/// Earlier releases of 3.5 keep a wrong copy of the membership, which 3.6 relies on: promoted members are learners there.
/// Source: etcd's upgrade guide for 3.6.
const LAST_STEP_BEFORE_3_6: Version = Version(3, 5, 26);
const INSTALL_HINT: &str = "install etcd 3.5 or newer (Debian 13: `apt install etcd-server && systemctl disable --now etcd`; \
    elsewhere from https://github.com/etcd-io/etcd/releases), or name the program with --etcd-binary";
const RUN_TIME_MAX: Duration = Duration::from_secs(60);
/// In etcd's data directory: the version that last served from it.
const FILE: &str = "coracle-version";

/// A release of etcd: major, minor and patch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version(pub u32, pub u32, pub u32);

impl Version {
    /// Ignores a suffix such as `-rc.1`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.trim().split(['.', '-', '+']).map(|number| number.parse().ok());
        Some(Self(numbers.next()??, numbers.next()??, numbers.next()??))
    }

    /// Runs the program. Fails if it is not etcd, or too old.
    pub async fn of(binary: &Path) -> Result<Self> {
        let path = binary.display();
        let output = Command::new(binary).arg("--version").env_clear().kill_on_drop(true).output();
        let output = timeout(RUN_TIME_MAX, output).await.map_err(std::io::Error::from).and_then(|output| output);
        let output = output.map_err(|error| anyhow!("cannot run {path}: {error}: {INSTALL_HINT}"))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = text.lines().find_map(|line| Self::parse(line.strip_prefix("etcd Version: ")?));
        let version = version.with_context(|| format!("{path} is not etcd: {INSTALL_HINT}"))?;
        ensure!(version >= OLDEST, "{path} is etcd {version}: {INSTALL_HINT}");
        Ok(version)
    }

    /// Returns the version that last served from `data`, if it is on record.
    pub fn recorded(data: &Path) -> Option<Self> {
        Self::parse(&std::fs::read_to_string(data.join(FILE)).ok()?)
    }

    /// Records that the version in a member's status has served from `data`.
    pub fn record(data: &Path, reported: &str) -> Result<()> {
        if Self::recorded(data) != Self::parse(reported) {
            coracle_bootstrap::write_private(&data.join(FILE), format!("{reported}\n").as_bytes())?;
        }
        Ok(())
    }

    pub fn minor(self) -> (u32, u32) {
        (self.0, self.1)
    }

    /// Fails, with the step in between, unless this version can follow `old`, which `who` has.
    pub fn check_follows(self, old: Self, who: &str) -> Result<()> {
        let step = match old {
            _ if self.minor() <= old.minor() => return Ok(()),
            _ if old < LAST_STEP_BEFORE_3_6 => format!("{LAST_STEP_BEFORE_3_6} or a later 3.5 release"),
            Self(major, minor, _) if self.0 == major && self.1 > minor + 1 => format!("{major}.{}", minor + 1),
            _ => return Ok(()),
        };
        Err(anyhow!(
            "etcd {self} cannot follow etcd {old} of {who}: first run etcd {step} on every control plane, one at a time; \
             until then, start with the earlier program (--etcd-binary). Nothing was changed"
        ))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}.{}", self.0, self.1, self.2)
    }
}

/// Returns the absolute path of `requested`, or of the `etcd` in `$PATH`. Fails if it is missing or too old.
pub async fn find_binary(requested: Option<&Path>) -> Result<PathBuf> {
    Ok(find(requested).await?.0)
}

/// Like [`find_binary`], and returns the version too.
pub(super) async fn find(requested: Option<&Path>) -> Result<(PathBuf, Version)> {
    let in_path =
        || std::env::split_paths(&std::env::var_os("PATH")?).map(|dir| dir.join("etcd")).find(|p| p.is_file());
    let found = requested.map(Path::to_owned).or_else(in_path);
    let binary = std::path::absolute(found.with_context(|| format!("stacked etcd needs etcd: {INSTALL_HINT}"))?)?;
    let version = Version::of(&binary).await?;
    Ok((binary, version))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_versions() {
        assert_eq!(Version::parse("3.5.16\n"), Some(Version(3, 5, 16)));
        assert!(Version::parse("3.4.23") < Some(OLDEST));
        assert!(Version::parse("3.10.0-rc.1") > Some(OLDEST));
        assert_eq!(Version::parse("9.1"), None);
    }

    #[test]
    fn names_the_step_in_between() {
        for (old, new, step) in [
            ("3.5.16", "3.5.26", None),
            ("3.5.26", "3.6.0", None),
            ("3.6.4", "3.7.0", None),
            // etcd allows this until all members are newer, and says so when it does not.
            ("3.6.4", "3.5.16", None),
            ("3.5.16", "3.6.4", Some("3.5.26 or a later 3.5 release")),
            ("3.5.25", "3.7.0", Some("3.5.26 or a later 3.5 release")),
            ("3.5.26", "3.7.0", Some("3.6")),
        ] {
            let [old, new] = [old, new].map(|text| Version::parse(text).expect("version"));
            let error = new.check_follows(old, "a").err().map(|error| error.to_string());
            let named = error.as_deref().and_then(|text| text.split_once("first run etcd ")?.1.split(" on ").next());
            assert_eq!(named, step, "{old} to {new}");
        }
    }
}
