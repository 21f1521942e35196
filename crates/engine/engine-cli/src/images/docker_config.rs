//! The caller's Docker configuration, where `login` keeps credentials. Source: the protocol of docker-credential-helpers.

use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use coracle_json::{Value, json};
use coracle_keyring::{ConfigFiles, Credentials};

use super::archive::write_file;

/// The name under which Docker Hub's credentials are stored.
const DOCKER_HUB_SERVER: &str = "https://index.docker.io/v1/";

/// Returns the files that hold the caller's credentials, in order of precedence.
pub(super) fn files() -> ConfigFiles {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let docker_dir = variable("DOCKER_CONFIG").or_else(|| Some(variable("HOME")?.join(".docker")));
    let paths = variable("REGISTRY_AUTH_FILE").into_iter().chain(docker_dir.map(|dir| dir.join("config.json")));
    ConfigFiles { paths: paths.collect(), helper_path: None }
}

/// Returns the variables that `proxies.default` stands for, in upper and lower case. Source: docker/cli `ParseProxyConfig`.
pub(crate) fn proxies() -> Vec<(String, String)> {
    // A file that is unusable is reported when credentials are looked up.
    let config = files().paths.pop().and_then(|path| parse(std::fs::read(path).ok()?).ok()).unwrap_or_default();
    let variables = ["http", "https", "ftp", "no", "all"].into_iter().filter_map(|kind| {
        let value =
            config["proxies"]["default"][format!("{kind}Proxy").as_str()].as_str().filter(|it| !it.is_empty())?;
        let name = format!("{kind}_proxy");
        Some([name.to_uppercase(), name].map(|name| (name, value.to_owned())))
    });
    variables.flatten().collect()
}

/// Returns the registry in a server name or URL.
pub(super) fn registry_of(server: &str) -> &str {
    let server = server.split_once("://").map_or(server, |(_, rest)| rest);
    match server.split('/').next().unwrap_or_default() {
        "index.docker.io" | "registry-1.docker.io" => "docker.io",
        registry => registry,
    }
}

/// The first of [`files`]. Fields that do not concern credentials are preserved.
pub(super) struct DockerConfig {
    pub path: PathBuf,
    content: Value,
}

impl DockerConfig {
    pub fn load() -> Result<Self> {
        let path = files().paths.into_iter().next().context("neither HOME nor DOCKER_CONFIG is set")?;
        let action = || format!("read {}", path.display());
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            result => result.with_context(action)?,
        };
        let content = parse(bytes).with_context(action)?;
        Ok(Self { path, content })
    }

    /// Stores credentials. Returns whether they are in the file itself, rather than with a helper.
    pub fn store(&mut self, registry: &str, Credentials { username, password, .. }: &Credentials) -> Result<bool> {
        let server = server_of(registry);
        let helper = self.helper(registry);
        let entry = match &helper {
            Some(helper) => {
                let input = json!({"ServerURL": server, "Username": username, "Secret": password});
                run_helper(helper, "store", &input.to_string())?;
                json!({})
            }
            None => json!({"auth": base64::engine::general_purpose::STANDARD.encode(format!("{username}:{password}"))}),
        };
        self.remove_entries(registry);
        self.content["auths"][server] = entry;
        self.save().map(|()| helper.is_none())
    }

    /// Removes credentials. Returns whether there were any.
    pub fn erase(&mut self, registry: &str) -> Result<bool> {
        let had_entries = self.remove_entries(registry);
        if had_entries {
            self.helper(registry).map_or(Ok(()), |helper| run_helper(&helper, "erase", server_of(registry)))?;
            self.save()?;
        }
        Ok(had_entries)
    }

    fn remove_entries(&mut self, registry: &str) -> bool {
        let entries = self.content["auths"].as_object().into_iter().flatten();
        let (removed, kept): (Vec<_>, Vec<_>) = entries.partition(|(server, _)| registry_of(server) == registry);
        let had_entries = !removed.is_empty();
        let kept = kept.into_iter().map(|(server, entry)| (server.clone(), entry.clone())).collect();
        self.content["auths"] = Value::Object(kept);
        had_entries
    }

    fn helper(&self, registry: &str) -> Option<String> {
        let name = self.content["credHelpers"][server_of(registry)].as_str().or(self.content["credsStore"].as_str());
        name.filter(|name| !name.is_empty()).map(|name| format!("docker-credential-{name}"))
    }

    fn save(&self) -> Result<()> {
        if let Some(dir) = self.path.parent() {
            let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
            created.with_context(|| format!("create {}", dir.display()))?;
        }
        write_file(&self.path, |mut file| {
            // Under sudo, the file may belong to the user.
            if let Some(old) = self.path.metadata().ok().filter(|_| rustix::process::geteuid().is_root()) {
                std::os::unix::fs::fchown(file, Some(old.uid()), Some(old.gid()))?;
            }
            Ok(writeln!(file, "{}", coracle_json::to_string_pretty(&self.content)?)?)
        })
    }
}

fn server_of(registry: &str) -> &str {
    if registry == "docker.io" { DOCKER_HUB_SERVER } else { registry }
}

fn run_helper(program: &str, verb: &str, input: &str) -> Result<()> {
    ensure!(!program.contains('/'), "{program}: the name of a credential helper cannot contain '/'");
    // `command` keeps the reading end open, so the write cannot raise SIGPIPE if the helper exits first.
    let (reader, mut writer) = std::io::pipe()?;
    let mut command = Command::new(program);
    let child = command.arg(verb).stdin(reader).stdout(Stdio::piped()).spawn();
    let child = child.with_context(|| format!("run {program}"))?;
    writer.write_all(input.as_bytes())?;
    drop(writer);
    let output = child.wait_with_output()?;
    if !output.status.success() {
        bail!("{program} {verb}: {}: {}", output.status, String::from_utf8_lossy(&output.stdout).trim());
    }
    Ok(())
}

/// An empty file is an empty configuration.
fn parse(bytes: Vec<u8>) -> Result<Value> {
    let text = coracle_api_meta::text::decode(bytes)?;
    let content: Value = if text.trim().is_empty() { json!({}) } else { coracle_json::from_str(&text)? };
    ensure!(content.is_object(), "not a JSON object");
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_a_file_as_windows_saves_it() -> Result<()> {
        for (text, expected) in [("\u{feff}{\"a\": 1}\r\n", json!({"a": 1})), ("\u{feff}\r\n", json!({}))] {
            assert_eq!(parse(text.into())?, expected);
            assert_eq!(parse(text.encode_utf16().flat_map(u16::to_le_bytes).collect())?, expected);
        }
        assert!(parse("[]".into()).is_err());
        Ok(())
    }
}
