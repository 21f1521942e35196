//! The versions of the API, and the prefix of a path that selects one.

use std::fmt;

use crate::error::{Error, Result};

/// The release of Docker that has [`Version::NEWEST`]. Clients compare the server's version with Docker's releases.
/// cAdvisor rejects a text with a second number of the form `X.Y.Z`.
pub(crate) const SERVER_VERSION: &str = concat!(
    "27.5.0+coracle-",
    env!("CARGO_PKG_VERSION_MAJOR"),
    "-",
    env!("CARGO_PKG_VERSION_MINOR"),
    "-",
    env!("CARGO_PKG_VERSION_PATCH")
);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version(pub u32, pub u32);

impl Version {
    pub const OLDEST: Self = Self(1, 24);
    pub const NEWEST: Self = Self(1, 47);

    /// Splits a path into its version and the rest. A path without a version has the newest.
    pub fn split(path: &str) -> Result<(Self, &str)> {
        let parse = || {
            let rest = path.strip_prefix("/v")?;
            let (version, rest) = rest.split_at(rest.find('/')?);
            let mut numbers = version.split('.').map(str::parse);
            Some((Self(numbers.next()?.ok()?, numbers.next().unwrap_or(Ok(0)).ok()?), rest))
        };
        // Clients read the limit from these messages. Source: Docker's `VersionMiddleware`.
        match parse().unwrap_or((Self::NEWEST, path)) {
            (version, _) if version > Self::NEWEST => Err(Error::invalid(format!(
                "client version {version} is too new. Maximum supported API version is {}",
                Self::NEWEST
            ))),
            (version, _) if version < Self::OLDEST => Err(Error::invalid(format!(
                "client version {version} is too old. Minimum supported API version is {}, please upgrade your client to a newer version",
                Self::OLDEST
            ))),
            found => Ok(found),
        }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}", self.0, self.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_selects_a_version_within_the_limits() {
        assert_eq!(Version::split("/v1.41/info"), Ok((Version(1, 41), "/info")));
        for path in ["/volumes/v1.41", "/version", "/v1.x/info"] {
            assert_eq!(Version::split(path), Ok((Version::NEWEST, path)));
        }
        for (path, problem) in [("/v1.100/info", "too new"), ("/v2/info", "too new"), ("/v1.9/info", "too old")] {
            assert!(Version::split(path).is_err_and(|error| error.status == 400 && error.message.contains(problem)));
        }
    }
}
