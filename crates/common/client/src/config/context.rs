//! Turns a context of a kubeconfig into a client's configuration, for kubectl, the components and webhooks alike.
//! Source: `client-go/tools/clientcmd`, `DirectClientConfig` and `validation.go`.

use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use coracle_json::Value;
use http::{HeaderMap, HeaderName, HeaderValue, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::{ClientConfig, Kubeconfig, Named, invalid, proxy, read};
use crate::{Error, Result};

const ESCAPED_IN_HEADER_NAME: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

impl Kubeconfig {
    /// Returns the configuration of a context, or of the current one for `None`. Relative paths are resolved against
    /// `dir`. A server without TLS gets no credentials.
    pub fn client_config(&self, context: Option<&str>, dir: &Path) -> Result<ClientConfig> {
        self.check()?;
        let name = context.unwrap_or(&self.current_context);
        if name.is_empty() {
            return Err(invalid("current-context is not set"));
        }
        let context = Entry::find(&self.contexts, name, "context", dir)?;
        let cluster = Entry::find(&self.clusters, &context.text("cluster").unwrap_or_default(), "cluster", dir)?;
        let config = ClientConfig { namespace: context.text("namespace"), ..cluster.server()? };

        let Some(user) = context.text("user") else { return Ok(config) };
        if !config.is_plain_http() {
            return Ok(config.with_credentials(self.user(&user, dir)?));
        }

        let user = Entry::find(&self.users, &user, "user", dir)?;
        if ["token", "tokenFile", "username"].iter().any(|key| user.text(key).is_some()) {
            tracing::warn!("the credentials of a kubeconfig are not sent, because its server is an http:// URL");
        }
        Ok(ClientConfig { headers: user.impersonation()?, ..config })
    }

    /// Returns the credentials of a user, without a server. Fails if they would have to come from a plugin.
    pub fn user(&self, name: &str, dir: &Path) -> Result<ClientConfig> {
        let user = Entry::find(&self.users, name, "user", dir)?;
        let config = user.credentials()?;

        // client-go runs no credential plugin for a user who has other credentials.
        if !config.has_credentials() {
            if !user.body["auth-provider"].is_null() {
                return Err(invalid(
                    "auth-provider is not supported: use a token, a certificate or, with kubectl, `exec`",
                ));
            }
            if !user.body["exec"].is_null() {
                return Err(invalid("exec plugins are not supported outside of kubectl: use a token or a certificate"));
            }
        }
        Ok(config)
    }
}

/// The fields of a cluster, a context or a user.
struct Entry<'a> {
    body: &'a Value,
    dir: &'a Path,
}

impl<'a> Entry<'a> {
    /// An entry with only a name counts as present and empty.
    fn find(list: &'a [Named], name: &str, kind: &str, dir: &'a Path) -> Result<Self> {
        static EMPTY: Value = Value::Null;
        let found = list.iter().find(|entry| entry.name == name);
        let found = found.ok_or_else(|| invalid(format!("no {kind} named {name:?}")))?;
        Ok(Self { body: found.body.get(kind).unwrap_or(&EMPTY), dir })
    }

    fn server(&self) -> Result<ClientConfig> {
        let proxy_url = self.text("proxy-url");
        let config = ClientConfig {
            server: self.text("server").unwrap_or_default(),
            ca_pem: self.data("certificate-authority")?,
            tls_server_name: self.text("tls-server-name"),
            insecure_skip_tls_verify: self.body["insecure-skip-tls-verify"] == true,
            dialer: proxy_url.as_deref().map(proxy::dialer).transpose()?,
            proxy_url,
            ..ClientConfig::default()
        };
        if config.insecure_skip_tls_verify && config.ca_pem.is_some() && !config.is_plain_http() {
            return Err(both("certificate-authority", "insecure-skip-tls-verify"));
        }
        Ok(config)
    }

    fn credentials(&self) -> Result<ClientConfig> {
        let mut config = ClientConfig {
            client_cert_pem: self.data("client-certificate")?,
            client_key_pem: self.data("client-key")?,
            client_cert_file: self.file("client-certificate"),
            client_key_file: self.file("client-key"),
            token: self.text("token"),
            token_file: self.file("tokenFile"),
            headers: self.impersonation()?,
            ..ClientConfig::default()
        };

        // Either mistake would make the client anonymous.
        if config.client_cert_pem.is_some() && config.client_key_pem.is_none() {
            return Err(invalid("client-certificate needs client-key or client-key-data"));
        }
        if let (Some(path), None) = (&config.token_file, &config.token) {
            read(path)?;
        }

        if let Some(name) = self.text("username") {
            if config.token.is_some() || config.token_file.is_some() {
                return Err(both("token", "username"));
            }
            let pair = BASE64_STANDARD.encode(format!("{name}:{}", self.text("password").unwrap_or_default()));
            let mut value = HeaderValue::try_from(format!("Basic {pair}")).map_err(invalid)?;
            value.set_sensitive(true);
            config.headers.insert(header::AUTHORIZATION, value);
        }
        Ok(config)
    }

    fn impersonation(&self) -> Result<HeaderMap> {
        let mut headers = HeaderMap::new();
        let mut add = |suffix: &str, values: &Value| {
            let name = HeaderName::try_from(format!("impersonate-{suffix}")).map_err(invalid)?;
            let values = values.as_array().map_or(std::slice::from_ref(values), Vec::as_slice);
            for text in values.iter().filter_map(Value::as_str).filter(|text| !text.is_empty()) {
                let value =
                    HeaderValue::from_bytes(text.as_bytes()).map_err(|error| invalid(format!("{name}: {error}")))?;
                headers.try_append(&name, value).map_err(invalid)?;
            }
            Ok::<_, Error>(())
        };
        add("user", &self.body["as"])?;
        add("uid", &self.body["as-uid"])?;
        add("group", &self.body["as-groups"])?;
        for (key, values) in self.body["as-user-extra"].as_object().into_iter().flatten() {
            add(&format!("extra-{}", utf8_percent_encode(key, ESCAPED_IN_HEADER_NAME)), values)?;
        }

        if !headers.is_empty() && !headers.contains_key("impersonate-user") {
            return Err(Error::Config("requesting uid, groups or user-extra without impersonating a user".to_owned()));
        }
        Ok(headers)
    }

    fn text(&self, key: &str) -> Option<String> {
        self.body[key].as_str().filter(|text| !text.is_empty()).map(str::to_owned)
    }

    fn file(&self, key: &str) -> Option<PathBuf> {
        self.text(key).map(|file| self.dir.join(file))
    }

    /// Returns `<key>-data`, which is in base64, or the content of the file that `<key>` names.
    fn data(&self, key: &str) -> Result<Option<Vec<u8>>> {
        let data_key = format!("{key}-data");
        match (self.text(&data_key), self.text(key)) {
            (None, None) => Ok(None),
            (Some(_), Some(_)) => Err(both(&data_key, key)),
            (Some(data), None) => {
                // Go's decoder skips line breaks, which `base64` prints.
                let data = data.replace(['\r', '\n'], "");
                BASE64_STANDARD.decode(data).map(Some).map_err(|error| invalid(format!("{data_key}: {error}")))
            }
            // The error of reading it would quote a private key. The second prefix is the first in base64.
            (None, Some(file)) if file.starts_with("-----BEGIN") || file.starts_with("LS0tLS1CRUdJT") => {
                Err(invalid(format!("{key} takes a path: put the content into {data_key}, in base64")))
            }
            (None, Some(file)) => read(&self.dir.join(file)).map(Some),
        }
    }
}

fn both(one: &str, other: &str) -> Error {
    invalid(format!("{one} and {other} are both specified: remove one"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECURE: &str = "server: 'https://a'";

    fn config(cluster: &str, user: &str) -> Result<ClientConfig> {
        let text = format!(
            "{{current-context: a, contexts: [{{name: a, context: {{cluster: a, user: a}}}}],
              clusters: [{{name: a, cluster: {{{cluster}}}}}], users: [{{name: a, user: {{{user}}}}}]}}"
        );
        Kubeconfig::parse(text.into(), "config")?.client_config(None, Path::new("/nonexistent"))
    }

    #[test]
    fn reads_impersonation_and_the_proxy() {
        let user = "token: t, as: ada, as-uid: '7', as-groups: [a, b], as-user-extra: {x.io/k: [v]}";
        let config = config("server: 'https://a', proxy-url: 'http://proxy:1'", user).expect("valid");
        let headers = Vec::from_iter(config.headers.iter().map(|(name, value)| format!("{name}={value:?}")));
        assert_eq!(
            headers.join(" ").replace("impersonate-", ""),
            r#"user="ada" uid="7" group="a" group="b" extra-x.io%2fk="v""#
        );
        assert!(config.dialer.is_some());
    }

    #[test]
    fn credentials_need_tls() {
        for user in ["token: t", "username: u, password: p"] {
            let servers = [SECURE, "server: 'http://a'", "server: 'HTTP://a'"];
            assert_eq!(
                servers.map(|server| config(server, user).expect("valid").has_credentials()),
                [true, false, false]
            );
        }
    }

    #[test]
    fn conflicting_and_unsupported_keys_are_refused_by_name() {
        for (cluster, user, expected) in [
            ("certificate-authority-data: YQ==, insecure-skip-tls-verify: true", "", "insecure-skip-tls-verify"),
            ("certificate-authority-data: YQ==, certificate-authority: ca", "", "both specified"),
            ("proxy-url: 'socks5://a'", "", "proxy-url"),
            ("", "token: t, username: u", "token and username"),
            ("", "client-certificate-data: YQ==", "needs client-key"),
            ("", "tokenFile: gone", "/nonexistent/gone"),
            ("", "as-groups: [a]", "without impersonating"),
            ("", "exec: {command: a}", "exec plugins"),
            ("", "auth-provider: {name: a}", "auth-provider"),
        ] {
            let error = config(&format!("{SECURE}, {cluster}"), user).map(drop).expect_err(expected).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn base64_may_have_line_breaks() {
        let config = config(&format!(r#"{SECURE}, certificate-authority-data: "YWJj\r\nZA==\n""#), "").expect("valid");
        assert_eq!(config.ca_pem.as_deref(), Some(&b"abcd"[..]));
    }
}
