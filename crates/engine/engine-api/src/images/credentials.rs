//! The credentials for registries that clients send in headers.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use coracle_image::{Credentials, Reference};
use coracle_json::Value;
use serde::Deserialize;

use crate::error::{Error, Result};
use crate::http::decode;

/// Docker's `AuthConfig`. That of `bollard_stubs` lacks the tokens.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Login {
    username: String,
    password: String,
    /// `username:password` in base64.
    auth: String,
    identitytoken: String,
    registrytoken: String,
    serveraddress: String,
}

impl Login {
    pub fn registry(&self) -> String {
        registry_name(&self.serveraddress)
    }

    pub fn into_credentials(self) -> Credentials {
        let joined = BASE64_STANDARD.decode(&self.auth).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        let pair = joined.as_deref().and_then(|text| text.split_once(':')).filter(|_| self.username.is_empty());
        let (username, password) = pair.unwrap_or((&self.username, &self.password));
        let basic = Credentials::basic(username, password);
        Credentials { identity_token: self.identitytoken, registry_token: self.registrytoken, ..basic }
    }
}

/// Reads `X-Registry-Auth`. As in Docker, a header that cannot be read means no credentials, because clients send such.
pub(super) fn from_header(header: &str) -> Credentials {
    parse(header).and_then(|value| decode::<Login>(&value)).unwrap_or_default().into_credentials()
}

/// Reads `X-Registry-Config`.
pub(crate) fn by_registry(header: &str) -> Result<BTreeMap<String, Credentials>> {
    let logins: BTreeMap<String, Login> = decode(&parse(header)?)?;
    Ok(logins.into_iter().map(|(address, login)| (registry_name(&address), login.into_credentials())).collect())
}

pub(crate) fn for_image(all: &BTreeMap<String, Credentials>, image: &str) -> Vec<Credentials> {
    Reference::parse(image).ok().and_then(|image| all.get(&image.registry).cloned()).into_iter().collect()
}

fn parse(header: &str) -> Result<Value> {
    if header.is_empty() {
        return Ok(Value::Null);
    }
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(header.trim_end_matches('=').replace('+', "-").replace('/', "_"));
    let value = bytes.ok().and_then(|bytes| coracle_json::from_slice(&bytes).ok());
    value.ok_or_else(|| Error::invalid("the registry credentials are not JSON in base64"))
}

/// Returns the host of an address such as `https://index.docker.io/v1/`, as image names have it.
fn registry_name(address: &str) -> String {
    let host = address.split_once("://").map_or(address, |(_, rest)| rest).split('/').next().unwrap_or_default();
    if ["", "index.docker.io", "registry-1.docker.io"].contains(&host) { "docker.io" } else { host }.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registry_gets_only_its_own_credentials() {
        let json =
            r#"{"https://index.docker.io/v1/": {"Username": "a", "Password": "b"}, "r.example": {"auth": "Yzpk"}}"#;
        let all = by_registry(&BASE64_STANDARD.encode(json)).expect("credentials");
        assert_eq!(for_image(&all, "busybox"), [Credentials::basic("a", "b")]);
        assert_eq!(for_image(&all, "r.example/app"), [Credentials::basic("c", "d")]);
        assert_eq!(for_image(&all, "r.example:5000/app"), []);
        assert!(by_registry("?").is_err() && from_header("?").is_anonymous());
    }
}
