//! The Kubernetes versions whose API Coracle serves.
//!
//! Code never compares versions to decide how to behave. It asks for a [`Gate`]:
//! `if version.has(Gate::ImageVolume) { … }`.

mod gates;

use std::fmt;
use std::str::FromStr;

use gates::GATES;
pub use gates::{Gate, Support};

/// The minor number of each version, and the release that a cluster of it reports.
const RELEASES: [(u32, &str); 4] = [(34, "v1.34.3"), (35, "v1.35.0"), (36, "v1.36.2"), (37, "v1.37.3")];

/// A minor version of Kubernetes, such as 1.36. The order serves to keep a cluster's version from going down.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KubeVersion(u8);

/// The text names no version that this release serves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnknownVersion;

impl KubeVersion {
    /// The number of versions.
    pub const COUNT: usize = RELEASES.len();
    /// The version of a new cluster.
    pub const DEFAULT: Self = Self::of_minor(37);
    /// The version of a cluster that has recorded none, and the only one that releases up to 0.4.0 serve.
    pub const UNRECORDED: Self = Self::of_minor(36);
    /// The lowest version.
    pub const OLDEST: Self = Self(0);
    /// The highest version.
    pub const NEWEST: Self = Self(RELEASES.len() as u8 - 1);

    const fn of_minor(minor: u32) -> Self {
        Self((minor - RELEASES[0].0) as u8)
    }

    /// Returns all versions, oldest first.
    pub fn all() -> impl DoubleEndedIterator<Item = Self> {
        (Self::OLDEST.0..=Self::NEWEST.0).map(Self)
    }

    /// Returns the position in [`Self::all`].
    #[must_use]
    pub const fn index(self) -> usize {
        self.0 as usize
    }

    /// Returns 36 for 1.36.
    #[must_use]
    pub const fn minor(self) -> u32 {
        RELEASES[self.index()].0
    }

    /// Returns the release that a cluster of this version reports, such as `v1.36.2`.
    #[must_use]
    pub const fn release(self) -> &'static str {
        RELEASES[self.index()].1
    }

    /// Returns whether upstream turns a gate on by default in this version.
    #[must_use]
    pub fn has(self, gate: Gate) -> bool {
        self.state(gate) == Some(true)
    }

    /// Like [`Self::has`], but `None` if this version does not know the gate.
    #[must_use]
    pub fn state(self, gate: Gate) -> Option<bool> {
        let state = GATES[gate as usize].2[self.index()];
        (state != b'.').then_some(state == b'+')
    }
}

impl Gate {
    /// Looks up a gate by its name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        GATES.iter().find(|row| row.1 == name).map(|row| row.0)
    }

    /// Returns what Coracle makes of the gate.
    #[must_use]
    pub fn support(self) -> Support {
        GATES[self as usize].3
    }
}

impl Default for KubeVersion {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl FromStr for KubeVersion {
    type Err = UnknownVersion;

    /// Accepts `1.36`, and ignores a leading `v`, a patch number and build metadata.
    fn from_str(text: &str) -> Result<Self, UnknownVersion> {
        let release = text.split('+').next().unwrap_or_default();
        let numbers: Vec<&str> = release.strip_prefix('v').unwrap_or(release).split('.').collect();
        let minor = match numbers[..] {
            ["1", minor] => minor,
            ["1", minor, patch] if patch.parse::<u32>().is_ok() => minor,
            _ => return Err(UnknownVersion),
        };
        Self::all().find(|version| version.minor().to_string() == minor).ok_or(UnknownVersion)
    }
}

impl fmt::Display for KubeVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "1.{}", self.minor())
    }
}

impl fmt::Debug for KubeVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for UnknownVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "this release of Coracle serves Kubernetes {} to {}", KubeVersion::OLDEST, KubeVersion::NEWEST)
    }
}

impl std::error::Error for UnknownVersion {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_what_users_type() {
        for text in ["1.35", "v1.35", "1.35.0", "v1.35.12", "v1.35.1+coracle.0.5.0"] {
            assert_eq!(text.parse::<KubeVersion>().map(KubeVersion::minor), Ok(35), "{text}");
        }
        for text in ["", "35", "1.33", "1.99", "2.35", "1.035", "1.35.", "1.35.x", "1.35.0.0", "latest"] {
            assert_eq!(text.parse::<KubeVersion>(), Err(UnknownVersion), "{text}");
        }
    }

    #[test]
    fn each_version_reports_a_release_of_its_own() {
        for version in KubeVersion::all() {
            assert_eq!(version.release().parse(), Ok(version));
            assert_eq!(KubeVersion::of_minor(version.minor()), version);
        }
    }

    #[test]
    fn looks_up_states() {
        let states = |name: &str| {
            let gate = Gate::named(name).expect("a gate");
            KubeVersion::all().take(4).map(|version| version.state(gate)).collect::<Vec<_>>()
        };
        assert_eq!(states("NodeDeclaredFeatures"), [None, Some(false), Some(true), Some(true)]);
        assert_eq!(states("ClusterTrustBundle"), [Some(false), Some(false), Some(false), Some(true)]);
        assert!(GATES.iter().all(|row| row.2.iter().all(|state| b"+-.".contains(state))));
    }
}
