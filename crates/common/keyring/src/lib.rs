//! Finds the credentials for an image registry.
//!
//! [`DockerConfig`] parses a `config.json` or the content of a pull secret, [`ConfigFiles`] reads such files from disk
//! and runs their credential helpers, and [`Provider`] runs a kubelet credential provider. All of them select entries
//! with [`lookup`]. This crate never contacts a registry.

mod docker_config;
mod exec;
mod matching;
mod provider;
mod provider_config;

use serde::{Deserialize, Serialize};

pub use docker_config::{ConfigFiles, DockerConfig};
pub use matching::{lookup, repository};
pub use provider::{Provider, ServiceAccount};
pub use provider_config::{ProviderConfig, TokenAttributes, TokenCacheType};

/// The result of looking up credentials.
pub type Result<T> = std::result::Result<T, Error>;

/// Why credentials could not be obtained. Messages never contain secrets.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A configuration file or a pull secret is unreadable or invalid.
    #[error("{0}")]
    Config(String),
    /// A credential helper or provider failed.
    #[error("{program}: {reason}")]
    Plugin {
        /// The helper or provider.
        program: String,
        /// How it failed.
        reason: String,
    },
}

/// Credentials for one registry. The default value means anonymous access.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Credentials {
    /// For basic authentication, at the registry or its token service.
    pub username: String,
    /// The password of `username`.
    pub password: String,
    /// OAuth2 refresh token, exchanged for a bearer token at the registry's token service.
    pub identity_token: String,
    /// Bearer token that is sent to the registry unchanged.
    pub registry_token: String,
}

impl Credentials {
    /// Returns credentials that consist of a username and a password.
    #[must_use]
    pub fn basic(username: &str, password: &str) -> Self {
        Self { username: username.to_owned(), password: password.to_owned(), ..Self::default() }
    }

    /// Returns whether all fields are empty.
    #[must_use]
    pub fn is_anonymous(&self) -> bool {
        *self == Self::default()
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("username", &self.username).finish_non_exhaustive()
    }
}

/// Returns a member of a JSON object, ignoring the case of its name as Go's decoder does.
fn member<'a>(object: &'a coracle_json::Value, name: &str) -> Option<&'a coracle_json::Value> {
    let members = object.as_object()?.iter();
    members.rev().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

/// Returns a string member of a JSON object, or an empty string if it is absent.
fn string_member<'a>(object: &'a coracle_json::Value, name: &str) -> &'a str {
    member(object, name).and_then(coracle_json::Value::as_str).unwrap_or_default()
}

/// Writes an executable shell script. A child process does it: a file that this process has open for writing can be
/// inherited by another test's fork, and then cannot be executed (`ETXTBSY`).
#[cfg(test)]
fn write_script(path: &std::path::Path, body: &str) {
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod +x "$0""#]).arg(path).arg(body);
    assert!(shell.status().unwrap().success());
}
