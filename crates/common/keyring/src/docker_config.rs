//! Docker's `config.json` and `.dockercfg`, and the credential helpers that they name.
//!
//! Source: Kubernetes `pkg/credentialprovider/config.go`; the protocol of docker-credential-helpers.

use std::ffi::OsString;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use coracle_json::Value;
use tokio::process::Command;

use crate::{Credentials, Error, Result, exec, lookup, member, repository, string_member};

const FILE_BYTES_MAX: u64 = 10 << 20;
/// The name under which `docker login` stores Docker Hub's credentials.
const DOCKER_HUB_SERVER: &str = "https://index.docker.io/v1/";
/// The username with which a helper marks its secret as an identity token.
const TOKEN_USERNAME: &str = "<token>";
const HELPER_NOT_FOUND: &str = "credentials not found";

/// The parts of a Docker client configuration that concern credentials.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DockerConfig {
    /// Server name and credentials, in the order of the file.
    pub auths: Vec<(String, Credentials)>,
    /// Server name and helper.
    helpers: Vec<(String, String)>,
    /// The helper for all other servers.
    default_helper: String,
}

impl DockerConfig {
    /// Parses a `config.json`.
    pub fn parse(content: &[u8]) -> Result<Self> {
        let config = parse_object(content)?;
        let helpers = member(&config, "credHelpers").and_then(Value::as_object).into_iter().flatten();
        Ok(Self {
            auths: member(&config, "auths").map(parse_auths).transpose()?.unwrap_or_default(),
            helpers: helpers.filter_map(|(server, name)| Some((server.clone(), name.as_str()?.to_owned()))).collect(),
            default_helper: string_member(&config, "credsStore").to_owned(),
        })
    }

    /// Parses a `.dockercfg`, which holds only the content of `auths`.
    pub fn parse_legacy(content: &[u8]) -> Result<Self> {
        Ok(Self { auths: parse_auths(&parse_object(content)?)?, ..Self::default() })
    }

    fn helper_for(&self, image: &str) -> Option<String> {
        let specific = lookup(self.helpers.iter().cloned(), image).into_iter().next();
        Some(specific.unwrap_or_else(|| self.default_helper.clone())).filter(|name| !name.is_empty())
    }
}

fn parse_object(content: &[u8]) -> Result<Value> {
    match coracle_json::from_slice::<Value>(content) {
        Ok(value) if value.is_object() => Ok(value),
        Ok(_) => Err(Error::Config("not a JSON object".into())),
        Err(error) => Err(Error::Config(format!("invalid JSON at line {} column {}", error.line(), error.column()))),
    }
}

fn parse_auths(auths: &Value) -> Result<Vec<(String, Credentials)>> {
    let mut entries = Vec::new();
    for (server, entry) in auths.as_object().into_iter().flatten() {
        let field = |name: &str| string_member(entry, name).to_owned();
        let (username, password) = match string_member(entry, "auth") {
            "" => (field("username"), field("password")),
            encoded => decode_auth(encoded).ok_or_else(|| {
                Error::Config(format!("the auth field of {server:?} must be formatted as base64(username:password)"))
            })?,
        };
        let identity_token = field("identitytoken");
        let registry_token = field("registrytoken");
        let credentials = Credentials { username, password, identity_token, registry_token };
        if !credentials.is_anonymous() {
            entries.push((server.clone(), credentials));
        }
    }
    Ok(entries)
}

/// Decodes `base64(username:password)`. Padding and line breaks are optional.
fn decode_auth(encoded: &str) -> Option<(String, String)> {
    let encoded: String = encoded.split_whitespace().collect();
    let decoded = base64::engine::general_purpose::STANDARD_NO_PAD.decode(encoded.trim_end_matches('=')).ok()?;
    let (username, password) = std::str::from_utf8(&decoded).ok()?.split_once(':')?;
    Some((username.to_owned(), password.trim_end_matches('\0').to_owned()))
}

/// Docker configuration files on disk. They are read at each lookup, so that a change needs no restart.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConfigFiles {
    /// In order of precedence. A file named `.dockercfg` has the legacy format.
    pub paths: Vec<PathBuf>,
    /// The `PATH` in which helpers are searched; `None` for that of this process.
    pub helper_path: Option<OsString>,
}

impl ConfigFiles {
    /// Returns the credentials for `image`, the best first. Unusable files and failing helpers are logged and skipped.
    pub async fn lookup(&self, image: &str) -> Vec<Credentials> {
        let (credentials, errors) = self.lookup_with_errors(image).await;
        for error in errors {
            tracing::warn!(%error, image, "failed to read the node's registry credentials");
        }
        credentials
    }

    /// Like [`Self::lookup`], but returns the errors instead of logging them.
    pub async fn lookup_with_errors(&self, image: &str) -> (Vec<Credentials>, Vec<Error>) {
        let mut found = Vec::new();
        let mut errors = Vec::new();
        for path in &self.paths {
            let config = read_file(path).unwrap_or_else(|error| {
                errors.push(Error::Config(format!("{}: {error}", path.display())));
                DockerConfig::default()
            });
            let mut candidates = Vec::new();
            if let Some(helper) = config.helper_for(image) {
                match self.run_helper(&helper, image).await {
                    Ok(credentials) => candidates.extend(credentials),
                    Err(error) => errors.push(error),
                }
            }
            for credentials in candidates.into_iter().chain(lookup(config.auths, image)) {
                if !found.contains(&credentials) {
                    found.push(credentials);
                }
            }
        }
        (found, errors)
    }

    async fn run_helper(&self, helper: &str, image: &str) -> Result<Option<Credentials>> {
        let mut command = Command::new(format!("docker-credential-{helper}"));
        if helper.contains('/') {
            return Err(exec::failure(&command, "the name of a credential helper cannot contain '/'".into()));
        }
        command.arg("get").envs(self.helper_path.iter().map(|path| ("PATH", path)));
        let repository = repository(image);
        let host = repository.split('/').next().unwrap_or_default();
        let server = if host == "docker.io" { DOCKER_HUB_SERVER } else { host };
        let output = exec::run(&mut command, server.as_bytes()).await?;
        if !output.status.success() {
            let not_found = |text: &[u8]| String::from_utf8_lossy(text).contains(HELPER_NOT_FOUND);
            let no_entry = not_found(&output.stdout) || not_found(&output.stderr);
            return if no_entry { Ok(None) } else { Err(exec::exit_failure(&command, &output)) };
        }
        let response = parse_object(&output.stdout).map_err(|error| exec::failure(&command, error.to_string()))?;
        let credentials = match (string_member(&response, "Username"), string_member(&response, "Secret")) {
            (TOKEN_USERNAME, token) => Credentials { identity_token: token.to_owned(), ..Credentials::default() },
            (username, password) => Credentials::basic(username, password),
        };
        Ok(Some(credentials).filter(|credentials| !credentials.is_anonymous()))
    }
}

/// Reads a configuration file. A missing or empty file is an empty configuration.
fn read_file(path: &Path) -> Result<DockerConfig> {
    let mut content = Vec::new();
    match std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut content)) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(DockerConfig::default())
        }
        Err(error) => Err(Error::Config(error.to_string())),
        Ok(_) => match coracle_api_meta::text::decode(content).map_err(|error| Error::Config(error.to_string()))? {
            text if text.trim().is_empty() => Ok(DockerConfig::default()),
            text if path.ends_with(".dockercfg") => DockerConfig::parse_legacy(text.as_bytes()),
            text => DockerConfig::parse(text.as_bytes()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_entry(entry: &str) -> Result<Vec<Credentials>> {
        let config = DockerConfig::parse(format!(r#"{{"auths": {{"r.test": {entry}}}}}"#).as_bytes())?;
        Ok(lookup(config.auths, "r.test/app"))
    }

    #[test]
    fn parses_every_form_of_an_entry() {
        for entry in [
            r#"{"username": "me", "password": "p:w1"}"#,
            r#"{"Username": "me", "Password": "p:w1", "email": null}"#,
            r#"{"auth": "bWU6cDp3MQ=="}"#,
            r#"{"auth": "bWU6cDp3MQ"}"#,
            r#"{"auth": "bWU6cD\np3MQ==\n"}"#,
            r#"{"auth": "bWU6cDp3MQ==", "username": "other", "password": "stale"}"#,
        ] {
            assert_eq!(parse_entry(entry).unwrap(), [Credentials::basic("me", "p:w1")], "{entry}");
        }
        assert_eq!(parse_entry(r#"{"identitytoken": "t"}"#).unwrap()[0].identity_token, "t");
        assert_eq!(parse_entry("{}").unwrap(), []);
        assert!(parse_entry(r#"{"auth": "bWU="}"#).unwrap_err().to_string().contains("base64(username:password)"));
    }

    #[test]
    fn reads_a_file_as_windows_saves_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, entries) in [("\u{feff}{\"auths\": {\"r.test\": {\"auth\": \"YTpi\"}}}\r\n", 1), ("\u{feff}\r\n", 0)]
        {
            for content in [text.into(), text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()] {
                std::fs::write(file.path(), content).unwrap();
                assert_eq!(read_file(file.path()).unwrap().auths.len(), entries);
            }
        }
    }

    #[tokio::test]
    async fn reads_files_and_runs_helpers() {
        let dir = tempfile::tempdir().unwrap();
        let script = |name: &str, body: &str| crate::write_script(&dir.path().join(name), body);
        script("docker-credential-one", r#"read -r server; echo "{\"Username\": \"$1\", \"Secret\": \"$server\"}""#);
        script("docker-credential-token", r#"echo '{"Username": "<token>", "Secret": "t"}'"#);
        script("docker-credential-empty", "echo credentials not found in native keychain; exit 1");
        script("docker-credential-broken", "echo locked >&2; exit 3");
        let paths = ["missing/config.json", "config.json", ".dockercfg"].map(|name| dir.path().join(name));
        let config = r#"{"credsStore": "empty", "auths": {"plain.test": {"auth": "YTpi"}},
            "credHelpers": {"https://index.docker.io/v1/": "one", "t.test": "token", "b.test": "broken"}}"#;
        std::fs::write(&paths[1], config).unwrap();
        std::fs::write(&paths[2], r#"{"plain.test": {"auth": "Yzpk"}}"#).unwrap();
        let files = ConfigFiles { paths: paths.to_vec(), helper_path: Some(dir.path().into()) };

        let expected = vec![Credentials::basic("a", "b"), Credentials::basic("c", "d")];
        assert_eq!(files.lookup_with_errors("plain.test/app").await, (expected, vec![]));
        assert_eq!(files.lookup("nginx").await, [Credentials::basic("get", DOCKER_HUB_SERVER)]);
        assert_eq!(files.lookup("t.test/app").await[0].identity_token, "t");
        let (_, errors) = files.lookup_with_errors("b.test/app").await;
        assert_eq!(errors[0].to_string(), "docker-credential-broken: exit status: 3: locked");

        std::fs::write(&paths[1], "{").unwrap();
        let (found, errors) = files.lookup_with_errors("plain.test/app").await;
        assert_eq!(found, [Credentials::basic("c", "d")]);
        assert!(errors[0].to_string().contains("config.json: invalid JSON"), "{errors:?}");
    }
}
