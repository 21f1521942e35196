//! Selects the built-in API versions to serve.
//! Source: `--runtime-config`, `k8s.io/apiserver/pkg/server/resourceconfig`.

use coracle_api_meta::KubeVersion;
use coracle_api_types::catalogue::{CATALOGUE, Resource};

use super::InvalidFlag;

/// Keys that select whole stability levels, by [`version_rank`]. Later entries override earlier ones.
const STAGES: [(&str, &[u8]); 4] = [("api/all", &[1, 2, 3]), ("api/ga", &[3]), ("api/beta", &[2]), ("api/alpha", &[1])];

/// Overrides of the API versions that are served by default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuntimeConfig {
    stages: Vec<(&'static [u8], bool)>,
    /// Group and version.
    versions: Vec<(String, String, bool)>,
    /// Group, version and plural.
    resources: Vec<(String, String, String, bool)>,
}

fn parse_bool(key: &str, value: &str) -> Result<bool, InvalidFlag> {
    match value {
        "" | "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        other => Err(InvalidFlag(format!("invalid value of {key}: {other}"))),
    }
}

impl RuntimeConfig {
    /// Parses `--runtime-config` entries such as `group/version=true`.
    pub fn parse(entries: &[String]) -> Result<Self, InvalidFlag> {
        let mut config = Self::default();
        let split = |entry: &'_ String| match entry.split_once('=') {
            Some((key, value)) => (key.trim().to_owned(), value.trim().to_owned()),
            None => (entry.trim().to_owned(), String::new()),
        };
        let entries: Vec<(String, String)> = entries.iter().map(split).collect();
        if let [(key, value)] = entries.as_slice()
            && key == "api/all"
            && !parse_bool(key, value)?
        {
            return Err(InvalidFlag("invalid runtime-config with only api/all=false".to_owned()));
        }
        for (stage, ranks) in STAGES {
            for (key, value) in entries.iter().filter(|(key, _)| key == stage) {
                config.stages.push((ranks, parse_bool(key, value)?));
            }
        }
        for (key, value) in entries.iter().filter(|(key, _)| !key.starts_with("api/")) {
            let parts: Vec<&str> = key.split('/').collect();
            let (group, version, plural) = match parts.as_slice() {
                [group, version] => (*group, *version, None),
                [group, version, plural] => (*group, *version, Some(*plural)),
                _ => return Err(InvalidFlag(format!("runtime-config invalid key {key}"))),
            };
            let in_group = |resource: &&Resource| resource.group == group;
            if !CATALOGUE.iter().any(|resource| in_group(&resource)) {
                return Err(InvalidFlag(format!("unknown api groups {group}")));
            }
            if !CATALOGUE.iter().filter(in_group).any(|resource| resource.version == version) {
                return Err(InvalidFlag(format!("group version {group}/{version} that has not been registered")));
            }
            let group = group.to_owned();
            let version = version.to_owned();
            let is_on = parse_bool(key, value)?;
            match plural {
                Some(plural) => config.resources.push((group, version, plural.to_owned(), is_on)),
                None => config.versions.push((group, version, is_on)),
            }
        }
        Ok(config)
    }

    pub(crate) fn serves(&self, resource: &Resource, kubernetes: KubeVersion) -> bool {
        if !resource.exists_in(kubernetes) {
            return false;
        }
        let rank = version_rank(resource.version).0;
        let stages = self.stages.iter().filter(|(ranks, _)| ranks.contains(&rank)).map(|(_, on)| *on);
        let versions = self
            .versions
            .iter()
            .filter(|entry| (entry.0.as_str(), entry.1.as_str()) == (resource.group, resource.version));
        let same = |entry: &&(String, String, String, bool)| {
            (entry.0.as_str(), entry.1.as_str(), entry.2.as_str())
                == (resource.group, resource.version, resource.plural)
        };
        let resources = self.resources.iter().filter(same).map(|entry| entry.3);
        stages.chain(versions.map(|entry| entry.2)).chain(resources).last().unwrap_or(resource.is_stable)
    }
}

/// Ranks GA above beta above alpha, then higher numbers above lower.
/// Source: `version.CompareKubeAwareVersionStrings`.
pub(crate) fn version_rank(version: &str) -> (u8, u32, u32) {
    let Some(rest) = version.strip_prefix('v') else { return (0, 0, 0) };
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    let Ok(major) = digits.parse::<u32>() else { return (0, 0, 0) };
    let tail = &rest[digits.len()..];
    if tail.is_empty() {
        return (3, major, 0);
    }
    let staged = [("beta", 2), ("alpha", 1)].into_iter().find_map(|(name, rank)| {
        let minor = tail.strip_prefix(name)?;
        Some((rank, major, if minor.is_empty() { 0 } else { minor.parse().ok()? }))
    });
    staged.unwrap_or((0, 0, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served(entries: &str) -> Result<Vec<String>, String> {
        let entries: Vec<String> = entries.split(',').filter(|entry| !entry.is_empty()).map(str::to_owned).collect();
        let config = RuntimeConfig::parse(&entries).map_err(|error| error.0)?;
        let resources = CATALOGUE.iter().filter(|resource| {
            config.serves(resource, KubeVersion::DEFAULT) != resource.is_served_by_default(Default::default())
        });
        Ok(resources.map(|resource| format!("{}/{}/{}", resource.group, resource.version, resource.plural)).collect())
    }

    #[test]
    fn enables_and_disables_versions() {
        assert_eq!(served(""), Ok(Vec::new()));
        assert_eq!(served("api/beta=false"), Ok(Vec::new()), "no beta is served by default");
        let alpha = served("api/alpha").expect("valid");
        assert!(!alpha.is_empty() && alpha.iter().all(|resource| resource.contains("alpha")), "{alpha:?}");
        let storage = "internal.apiserver.k8s.io/v1alpha1/storageversions".to_owned();
        assert_eq!(served("internal.apiserver.k8s.io/v1alpha1=true"), Ok(vec![storage]));
        assert_eq!(served("networking.k8s.io/v1beta1=true,scheduling.k8s.io/v1alpha2=true"), Ok(Vec::new()));
        assert_eq!(served("batch/v1/cronjobs=false"), Ok(vec!["batch/v1/cronjobs".to_owned()]));
        assert_eq!(served("api/all=true,api/all=false,api/ga=true"), Ok(Vec::new()));
        assert_eq!(served("batch/v3=true"), Err("group version batch/v3 that has not been registered".to_owned()));
        assert_eq!(served("nowhere/v1=true"), Err("unknown api groups nowhere".to_owned()));
        assert_eq!(served("api/all=maybe"), Err("invalid value of api/all: maybe".to_owned()));
        assert_eq!(served("api/all=false"), Err("invalid runtime-config with only api/all=false".to_owned()));
        assert_eq!(served("x"), Err("runtime-config invalid key x".to_owned()));
    }
}
