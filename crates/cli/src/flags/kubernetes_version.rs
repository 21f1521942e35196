//! `--kubernetes-version` and upstream's `--emulated-version`.

use clap::Args;
use coracle_api_meta::KubeVersion;
use coracle_api_meta::version::UnknownVersion;

/// A well-formed version, which this release may not have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requested(pub Result<KubeVersion, UnknownVersion>);

/// Parses `1.36`, `v1.36.2` or one of kubeadm's labels, such as `stable-1.36`. Those without a minor version are the default.
pub fn requested(text: &str) -> Result<Requested, &'static str> {
    let number = ["v", "stable-", "latest-"].into_iter().find_map(|prefix| text.strip_prefix(prefix)).unwrap_or(text);
    if ["stable", "latest", "1"].contains(&number) {
        return Ok(Requested(Ok(KubeVersion::DEFAULT)));
    }

    let numbers: Vec<&str> = number.split('.').take(2).collect();
    if numbers.iter().any(|number| number.parse::<u32>().is_err()) {
        return Err("not a version such as 1.36, v1.36.2 or stable-1.36");
    }
    Ok(Requested(numbers.join(".").parse()))
}

/// Like [`requested`], for a version that must be in the range.
pub fn known(text: &str) -> Result<KubeVersion, String> {
    requested(text)?.0.map_err(|error| error.to_string())
}

fn emulated(text: &str) -> Result<KubeVersion, String> {
    known(text.strip_prefix("kube=").unwrap_or(text))
}

#[derive(Debug, Args)]
pub struct EmulationFlags {
    /// The Kubernetes version to act as, such as 1.34 [default: the cluster's].
    #[arg(long, value_name = "VERSION", value_parser = emulated)]
    pub emulated_version: Option<KubeVersion>,
}

/// Returns the version that a command line's flags choose, for the check of `--feature-gates`.
pub fn chosen_by<'a>(flags: impl DoubleEndedIterator<Item = (&'a str, &'a str)>) -> Option<KubeVersion> {
    let (_, value) = flags.rev().find(|(name, _)| ["kubernetes-version", "emulated-version"].contains(name))?;
    emulated(value).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_kubeadms_forms() {
        for text in ["1.37", "v1.37.0", "1.37.9", "v1.37.0-rc.1", "stable", "stable-1", "stable-1.37"] {
            assert_eq!(known(text).map(KubeVersion::minor), Ok(37), "{text}");
        }
        assert_eq!(emulated("kube=1.34").map(KubeVersion::minor), Ok(34));
        assert_eq!(requested("v1.3.0"), Ok(Requested(Err(UnknownVersion))));
        assert!(requested("newest").is_err());
    }
}
