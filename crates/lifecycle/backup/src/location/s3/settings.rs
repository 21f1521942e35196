//! Finds the endpoint, region and credentials of a store, in the flags and then in AWS's variables.
//!
//! There is no default endpoint and no metadata service, so nothing is sent to a host that the user has not named.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle_http_client::Proxies;
use rusty_s3::Credentials;

/// How to reach an S3-compatible store. What is `None` comes from the environment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct S3Options {
    /// Such as `https://s3.example.com`.
    pub endpoint: Option<String>,
    /// The region that requests are signed for.
    pub region: Option<String>,
    /// In the format of `~/.aws/credentials`.
    pub credentials_file: Option<PathBuf>,
    /// The CAs of the endpoint's certificate, in place of the system's.
    pub ca_file: Option<PathBuf>,
}

impl S3Options {
    /// The variables that are read and hold a value.
    pub const VARIABLES: [&str; 8] = [
        "AWS_ACCESS_KEY_ID",
        "AWS_SECRET_ACCESS_KEY",
        "AWS_SESSION_TOKEN",
        "AWS_PROFILE",
        "AWS_REGION",
        "AWS_DEFAULT_REGION",
        "AWS_ENDPOINT_URL",
        "AWS_ENDPOINT_URL_S3",
    ];
    /// The variables that are read and name a file.
    pub const FILE_VARIABLES: [&str; 2] = ["AWS_SHARED_CREDENTIALS_FILE", "AWS_CA_BUNDLE"];
}

pub(super) struct Settings {
    pub endpoint: String,
    pub region: String,
    pub ca_file: Option<PathBuf>,
    pub proxies: Proxies,
    keys: Keys,
}

enum Keys {
    Fixed(Credentials),
    File { path: PathBuf, profile: String },
}

impl Settings {
    pub fn resolve(options: &S3Options, environment: &dyn Fn(&str) -> Option<String>) -> Result<Self> {
        let variable = |name: &str| environment(name).filter(|value| !value.is_empty());
        let first = |flag: &Option<String>, names: [&str; 2]| flag.clone().or(names.into_iter().find_map(variable));

        let endpoint = first(&options.endpoint, ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
        let endpoint = endpoint.context("a location in S3 needs --s3-endpoint or AWS_ENDPOINT_URL")?;
        let region = first(&options.region, ["AWS_REGION", "AWS_DEFAULT_REGION"]);
        let region = region.unwrap_or_else(|| region_in(&endpoint).unwrap_or("us-east-1").to_owned());

        let pair = variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY"));
        let keys = match (&options.credentials_file, pair) {
            (Some(path), _) => Keys::File { path: path.clone(), profile: "default".to_owned() },
            (None, Some((id, secret))) => Keys::Fixed(credentials(id, secret, variable("AWS_SESSION_TOKEN"))),
            (None, None) => {
                let usual = variable("HOME").map(|home| Path::new(&home).join(".aws/credentials"));
                let path = variable("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from);
                let missing = "S3 needs --s3-credentials-file, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
                let path = path.or(usual.filter(|path| path.exists())).context(missing)?;
                Keys::File { path, profile: variable("AWS_PROFILE").unwrap_or_else(|| "default".to_owned()) }
            }
        };

        let ca_file = options.ca_file.clone().or(variable("AWS_CA_BUNDLE").map(PathBuf::from));
        Ok(Self { endpoint, region, ca_file, proxies: Proxies::from_environment(environment), keys })
    }

    /// A file is read for each request, so that it can be replaced while a cluster runs.
    pub fn credentials(&self) -> Result<Credentials> {
        let (path, profile) = match &self.keys {
            Keys::Fixed(credentials) => return Ok(credentials.clone()),
            Keys::File { path, profile } => (path, profile),
        };

        let read = || anyhow::Ok(coracle_api_meta::text::decode(std::fs::read(path)?)?);
        let text = read().with_context(|| format!("read {}", path.display()))?;
        parse_credentials(&text, profile).with_context(|| {
            format!("{} has no aws_access_key_id and aws_secret_access_key in the profile [{profile}]", path.display())
        })
    }
}

/// Returns the region in one of AWS's regional endpoints.
fn region_in(endpoint: &str) -> Option<&str> {
    let (_, region) = endpoint.split_once(".amazonaws.com")?.0.rsplit_once('.')?;
    region.ends_with(|last: char| last.is_ascii_digit()).then_some(region).filter(|region| region.contains('-'))
}

fn credentials(id: String, secret: String, token: Option<String>) -> Credentials {
    match token {
        Some(token) => Credentials::new_with_token(id, secret, token),
        None => Credentials::new(id, secret),
    }
}

/// The lines before any profile belong to `default`.
fn parse_credentials(text: &str, profile: &str) -> Option<Credentials> {
    let mut is_wanted = profile == "default";
    let mut values = BTreeMap::new();
    for line in text.lines().map(str::trim) {
        match line.split_once('=') {
            _ if line.starts_with('[') => is_wanted = line.trim_matches(['[', ']']).trim() == profile,
            Some((name, value)) if is_wanted => _ = values.insert(name.trim().to_ascii_lowercase(), value.trim()),
            _ => {}
        }
    }

    let value = |name: &str| values.get(name).map(|value| (*value).to_owned());
    Some(credentials(value("aws_access_key_id")?, value("aws_secret_access_key")?, value("aws_session_token")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_only_the_wanted_profile() {
        let other = "[other]\naws_access_key_id = no\naws_secret_access_key = no\n";
        let text = format!("[default]\n# mine\naws_access_key_id = id\naws_secret_access_key=a=\r\n{other}");
        let found = parse_credentials(&text, "default").expect("credentials");
        assert_eq!((found.key(), found.secret(), found.token()), ("id", "a=", None));
        assert_eq!(parse_credentials(&text, "other").expect("credentials").key(), "no");
        assert!(parse_credentials(other, "default").is_none());
    }

    #[test]
    fn a_flag_wins_over_a_variable_and_no_endpoint_is_assumed() {
        let resolve = |flag: Option<&str>, variables: &str| {
            let options = S3Options { region: flag.map(str::to_owned), ..S3Options::default() };
            let all = format!("AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b {variables}");
            let find =
                |name: &str| all.split(' ').find_map(|it| Some(it.strip_prefix(&format!("{name}="))?.to_owned()));
            Settings::resolve(&options, &find).ok().map(|found| format!("{} {}", found.endpoint, found.region))
        };
        for (flag, variables, expected) in [
            (None, "AWS_REGION=one", None),
            (None, "AWS_ENDPOINT_URL=a AWS_ENDPOINT_URL_S3=b", Some("b us-east-1")),
            (None, "AWS_ENDPOINT_URL=a AWS_REGION= AWS_DEFAULT_REGION=two", Some("a two")),
            (None, "AWS_ENDPOINT_URL=a AWS_REGION=one AWS_DEFAULT_REGION=two", Some("a one")),
            (Some("flag"), "AWS_ENDPOINT_URL=a AWS_REGION=one", Some("a flag")),
        ] {
            assert_eq!(resolve(flag, variables).as_deref(), expected, "{variables}");
        }
        assert_eq!(region_in("s3.dualstack.eu-west-1.amazonaws.com"), Some("eu-west-1"));
    }
}
