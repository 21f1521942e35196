//! Server address and credentials, from kubeconfig files or the service account mount.

mod context;
mod document;
mod proxy;

use std::path::{Path, PathBuf};

use coracle_api_meta::yaml;
use coracle_tls::{Trust, Verifier};
use serde::{Deserialize, Serialize};

use crate::{Error, Result, Servers};

/// Connection settings and credentials for one cluster.
#[derive(Clone, Default)]
pub struct ClientConfig {
    /// `https://127.0.0.1:6443`
    pub server: String,
    /// Further servers of the same cluster, which are tried when the one in use fails.
    pub fallback_servers: Servers,
    /// PEM. `None` uses the system root certificates.
    pub ca_pem: Option<Vec<u8>>,
    /// Replaces `ca_pem` in a transport, which reloads the file when it changes.
    pub ca_file: Option<PathBuf>,
    /// The certificate that the client authenticates with.
    pub client_cert_pem: Option<Vec<u8>>,
    /// The private key of `client_cert_pem`.
    pub client_key_pem: Option<Vec<u8>>,
    /// With `client_key_file`, replaces the two fields above in a transport, which reloads the files when they change.
    pub client_cert_file: Option<PathBuf>,
    /// The private key of `client_cert_file`, which may be the same file.
    pub client_key_file: Option<PathBuf>,
    /// A bearer token.
    pub token: Option<String>,
    /// Re-read for each request, because projected tokens rotate.
    pub token_file: Option<PathBuf>,
    /// The user's headers for impersonation and basic authentication.
    pub headers: http::HeaderMap,
    /// The name to verify the server's certificate against, instead of the URL's host.
    pub tls_server_name: Option<String>,
    /// Accepts any server certificate.
    pub insecure_skip_tls_verify: bool,
    /// `None` connects directly.
    pub dialer: Option<std::sync::Arc<dyn crate::Dial>>,
    /// The `proxy-url` of the kubeconfig, from which `dialer` was made.
    pub proxy_url: Option<String>,
    /// Namespace of the kubeconfig context.
    pub namespace: Option<String>,
}

impl ClientConfig {
    /// Loads the configuration from the pod's service account mount. Fails if a file is missing.
    pub fn in_cluster() -> Result<Self> {
        let dir = Path::new("/var/run/secrets/kubernetes.io/serviceaccount");
        let variable = |name: &str| {
            std::env::var(name).map_err(|_| Error::Config(format!("{name} is not set: not inside a cluster")))
        };
        let server = format!(
            "https://{}:{}",
            bracketed(&variable("KUBERNETES_SERVICE_HOST")?),
            variable("KUBERNETES_SERVICE_PORT")?
        );
        Ok(Self {
            server,
            ca_pem: Some(read(&dir.join("ca.crt"))?),
            token_file: Some(dir.join("token")),
            namespace: read(&dir.join("namespace")).ok().and_then(|bytes| String::from_utf8(bytes).ok()),
            ..Self::default()
        })
    }

    /// Replaces the credentials with those of `user`.
    #[must_use]
    pub fn with_credentials(self, user: Self) -> Self {
        let Self {
            client_cert_pem, client_key_pem, client_cert_file, client_key_file, token, token_file, headers, ..
        } = user;
        Self { client_cert_pem, client_key_pem, client_cert_file, client_key_file, token, token_file, headers, ..self }
    }

    /// Returns whether there is a client certificate, a token or a password.
    #[must_use]
    pub fn has_credentials(&self) -> bool {
        self.client_cert_pem.is_some()
            || self.bearer_token().is_some()
            || self.headers.contains_key(http::header::AUTHORIZATION)
    }

    /// Returns whether the server is reached without TLS.
    #[must_use]
    pub fn is_plain_http(&self) -> bool {
        crate::servers::Server::parse(&self.server).is_ok_and(|server| !server.is_secure)
    }

    /// Returns the current bearer token.
    #[must_use]
    pub fn bearer_token(&self) -> Option<String> {
        if let Some(path) = &self.token_file
            && let Ok(Ok(token)) = std::fs::read(path).map(coracle_api_meta::text::decode)
        {
            return Some(token.trim().to_owned());
        }
        self.token.clone()
    }

    /// Builds the TLS client configuration. Fails if a certificate or key cannot be parsed.
    pub fn tls(&self) -> Result<rustls::ClientConfig> {
        let verifier = if self.insecure_skip_tls_verify { Verifier::insecure() } else { self.verifier()? };
        let builder = coracle_tls::client_preferring_aes128(Trust::Verifier(verifier));
        let (Some(cert), Some(key)) = (&self.client_cert_pem, &self.client_key_pem) else {
            return Ok(builder.with_no_client_auth());
        };
        let identity =
            coracle_tls::identity(cert, key).map_err(|error| Error::Config(format!("client certificate: {error}")))?;
        Ok(builder.with_client_cert_resolver(coracle_tls::single(identity)))
    }

    fn verifier(&self) -> Result<Verifier> {
        let Some(pem) = &self.ca_pem else {
            return Ok(Verifier::new(coracle_tls::cached_system_roots()));
        };
        let roots = coracle_tls::certificates(pem);
        if roots.is_empty() && !pem.is_empty() {
            return Err(Error::Config("certificate authority: no certificate in the PEM text".to_owned()));
        }
        Ok(Verifier::new(roots))
    }
}

fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).map_err(|error| Error::Config(format!("read {}: {error}", path.display())))
}

/// A kubeconfig file. Unknown fields are preserved in `extra` when it is written back.
/// Source: `k8s.io/client-go/tools/clientcmd/api/v1 Config`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Kubeconfig {
    /// `v1`.
    #[serde(rename = "apiVersion")]
    pub api_version: String,
    /// `Config`.
    pub kind: String,
    /// Server addresses and their CAs.
    pub clusters: Vec<Named>,
    /// Pairs of a cluster and a user, each with a default namespace.
    pub contexts: Vec<Named>,
    /// The context that is used unless another is chosen; may be empty.
    #[serde(rename = "current-context", skip_serializing_if = "String::is_empty")]
    pub current_context: String,
    /// Credentials.
    pub users: Vec<Named>,
    /// All other top-level fields.
    #[serde(flatten)]
    pub extra: coracle_json::Map<String, coracle_json::Value>,
}

/// An entry of `clusters` (with `cluster`), `contexts` (`context`) or `users` (`user`).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Named {
    /// What contexts and `current-context` refer to the entry by.
    pub name: String,
    /// The entry's other fields, uninterpreted.
    #[serde(flatten)]
    pub body: coracle_json::Map<String, coracle_json::Value>,
}

impl Kubeconfig {
    /// Reads one file in YAML or JSON. Fails if it is of another kind, so that nothing is merged into it. Errors name the
    /// path.
    pub fn load(path: &Path) -> Result<Self> {
        Self::parse(read(path)?, &path.display().to_string())
    }

    /// Like [`Self::load`], for the content of the file `name`. As with kubectl, only the first document counts, and of a
    /// repeated key the last value.
    pub fn parse(bytes: Vec<u8>, name: &str) -> Result<Self> {
        let invalid = |error: &dyn std::fmt::Display| Error::Config(format!("kubeconfig {name}: {error}"));
        let text = coracle_api_meta::text::decode(bytes).map_err(|_| invalid(&"not UTF-8 text"))?;
        let Some(text) = yaml::documents(&text).next() else { return Ok(Self::default()) };
        let config = yaml::from_str::<Self>(&text).or_else(|error| {
            let lenient = yaml::first(&text).ok().and_then(|document| {
                let mut fields = document.value.as_object()?.clone();
                fields.retain(|_, value| !value.is_null());
                coracle_json::from_value(coracle_json::Value::Object(fields)).ok()
            });
            // The parser's own message quotes the text, which holds credentials.
            lenient.ok_or_else(|| match yaml::misplaced_no_break_space(&text) {
                Some(cause) => invalid(&format_args!("{}; {cause}", error.redacted())),
                None => invalid(&error.redacted()),
            })
        })?;
        let is_other_field = |key: &String| !matches!(key.as_str(), "preferences" | "extensions");
        let has_entries = [&config.clusters, &config.contexts, &config.users].iter().any(|list| !list.is_empty());
        match config.kind.as_str() {
            "Config" => Ok(config),
            "" if has_entries || !config.extra.keys().any(is_other_field) => Ok(config),
            "" => Err(invalid(&"the file is not a kubeconfig")),
            kind => Err(invalid(&format_args!("the file is not a kubeconfig, but of kind {kind}"))),
        }
    }

    /// Merges several files: the first entry wins, missing files are skipped, and relative paths are resolved. Fails if
    /// none of the files exists. Source: `clientcmd.ClientConfigLoadingRules`.
    pub fn load_all(paths: &[PathBuf]) -> Result<Self> {
        let mut all: Option<Self> = None;
        for path in paths.iter().filter(|path| path.exists()) {
            let mut one = Self::load(path)?;
            let absolute = std::path::absolute(path).unwrap_or_else(|_| path.clone());
            one.resolve_paths(absolute.parent().unwrap_or(Path::new(".")));
            match &mut all {
                Some(all) => all.add(one),
                None => all = Some(one),
            }
        }
        let names = || paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ");
        all.ok_or_else(|| Error::Config(format!("there is no kubeconfig: looked for {}", names())))
    }

    fn add(&mut self, other: Self) {
        let lists = [
            (&mut self.clusters, other.clusters),
            (&mut self.contexts, other.contexts),
            (&mut self.users, other.users),
        ];
        for (entries, others) in lists {
            for entry in others {
                if entries.iter().all(|existing| existing.name != entry.name) {
                    entries.push(entry);
                }
            }
        }
        if self.current_context.is_empty() {
            self.current_context = other.current_context;
        }
    }

    fn resolve_paths(&mut self, dir: &Path) {
        let bodies = self.clusters.iter_mut().chain(&mut self.users).flat_map(|entry| entry.body.values_mut());
        for body in bodies.filter_map(coracle_json::Value::as_object_mut) {
            for key in ["certificate-authority", "client-certificate", "client-key", "tokenFile"] {
                if let Some(coracle_json::Value::String(file)) = body.get_mut(key)
                    && !file.is_empty()
                {
                    *file = dir.join(&*file).display().to_string();
                }
            }

            // A command without a slash is looked up in PATH.
            let exec = body.get_mut("exec").and_then(coracle_json::Value::as_object_mut);
            if let Some(coracle_json::Value::String(command)) = exec.and_then(|exec| exec.get_mut("command"))
                && command.contains('/')
            {
                *command = PathBuf::from_iter(dir.join(&*command).components()).display().to_string();
            }
        }
    }

    /// The files of `$KUBECONFIG`, else `~/.kube/config`.
    #[must_use]
    pub fn default_paths() -> Vec<PathBuf> {
        let paths = std::env::var_os("KUBECONFIG").unwrap_or_default();
        let paths: Vec<PathBuf> = std::env::split_paths(&paths).filter(|path| !path.as_os_str().is_empty()).collect();
        if !paths.is_empty() {
            return paths;
        }
        let home = std::env::var("HOME").unwrap_or_else(|_| "/root".to_owned());
        vec![Path::new(&home).join(".kube/config")]
    }

    /// Returns the first default path, which is the one written to.
    #[must_use]
    pub fn default_path() -> PathBuf {
        Self::default_paths().swap_remove(0)
    }

    /// Serializes the file, unknown fields included.
    pub fn to_yaml(&self) -> Result<String> {
        let value = coracle_json::to_value(self).map_err(|error| Error::Config(format!("kubeconfig: {error}")))?;
        Ok(yaml::to_yaml_unfolded(&value))
    }
}

fn invalid(reason: impl std::fmt::Display) -> Error {
    Error::Config(format!("kubeconfig: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_a_file_as_it_was_saved() {
        let text = "kind: Config\nclusters:\n- name: c\n  cluster: {server: 'https://a'}\nusers: null\n";
        let expected = Kubeconfig::parse(text.into(), "plain").expect("kubeconfig");
        assert_eq!(expected.clusters.len(), 1);
        let utf16 = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        for bytes in [
            utf16.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            format!("{text}---").into_bytes(),
            format!("---\n# note\n---\n{text}---\n---\nkind: Other\n").into_bytes(),
            format!("kind: Config\n{text}").into_bytes(),
        ] {
            assert_eq!(Kubeconfig::parse(bytes, "saved").expect("kubeconfig"), expected);
        }
    }

    #[test]
    fn merges_several_kubeconfigs() {
        let dir = tempfile::tempdir().expect("directory");
        let path = |name: &str| dir.path().join(name);
        let write = |name: &str, cluster: &str, context: &str| {
            let text = format!(
                "current-context: {context}\nclusters:\n- name: c\n  cluster: {{server: {cluster}, certificate-authority: ca.crt}}\ncontexts:\n- name: {name}x\n  context: {{cluster: c}}\n"
            );
            std::fs::write(path(name), text).expect("write");
        };
        write("one", "https://one", "''");
        write("two", "https://two", "b");
        std::fs::write(path("ca.crt"), "authority").expect("write");
        let all = Kubeconfig::load_all(&[path("missing"), path("one"), path("two")]).expect("merged");
        assert_eq!(all.current_context, "b", "the first file has no current context");
        let names: Vec<&str> = all.contexts.iter().map(|context| context.name.as_str()).collect();
        assert_eq!(names, ["onex", "twox"]);
        let client = all.client_config(Some("twox"), Path::new("/nowhere")).expect("context");
        assert_eq!((client.server.as_str(), client.ca_pem.as_deref()), ("https://one", Some(&b"authority"[..])));
        let error = Kubeconfig::load_all(&[path("missing")]).expect_err("none");
        assert!(error.to_string().contains("there is no kubeconfig: looked for"), "{error}");
    }

    #[test]
    fn errors_quote_no_credential() {
        for (text, expected) in [
            ("users:\n- name: a\n  user:\n    token: made-up\n\tkind: Config\n", "not valid YAML"),
            ("users:\n- name: a\n  user: {token: *made-up}\n", "line 3"),
            ("users:\n- token:made-up\n", "wrong type"),
            ("users:\n- token:\u{a0}made-up\n", "line 2 has a no-break space"),
            ("users:\n- name: a\n  user: {client-key: LS0tLS1CRUdJTmade-up}\n", "client-key-data"),
        ] {
            let user = Kubeconfig::parse(text.into(), "config").and_then(|config| config.user("a", Path::new("/")));
            let error = user.map(drop).expect_err(text).to_string();
            assert!(error.contains(expected) && !error.contains("made-up"), "{error}");
        }
        for url in ["https://ann:made-up@host:1", "https://ann:made-up@ho st"] {
            let shown = format!("{:?}", crate::servers::Server::parse(url));
            assert!(!shown.contains("made-up"), "{shown}");
        }
    }

    /// Scripts extract certificates from kubeconfigs line by line.
    #[test]
    fn writes_long_values_on_one_line() {
        let token = format!("token: {}", "t".repeat(200));
        let text = format!("users:\n- name: u\n  user:\n    {token}\n");
        let config: Kubeconfig = yaml::from_str(&text).expect("kubeconfig");
        assert!(config.to_yaml().expect("yaml").contains(&token));
    }

    #[test]
    fn preserves_unknown_fields() {
        let text = "apiVersion: v1\nkind: Config\ncurrent-context: a\nclusters:\n- name: c\n  cluster:\n    server: https://h:1\n    proxy-url: http://x\ncontexts:\n- name: a\n  context:\n    cluster: c\n    user: u\n    namespace: ns\nusers:\n- name: u\n  user:\n    token: t\npreferences: {}\n";
        let config: Kubeconfig = yaml::from_str(text).expect("kubeconfig");
        let again: Kubeconfig = yaml::from_str(&config.to_yaml().expect("yaml")).expect("kubeconfig");
        assert_eq!(config, again);
        let client = again.client_config(None, Path::new("/")).expect("context");
        assert_eq!(
            (client.server.as_str(), client.token.as_deref(), client.namespace.as_deref()),
            ("https://h:1", Some("t"), Some("ns"))
        );
        assert!(again.client_config(Some("nope"), Path::new("/")).is_err());
        let bare = text.replace("  user:\n    token: t\n", "");
        let bare: Kubeconfig = yaml::from_str(&bare).expect("kubeconfig");
        assert_eq!(bare.client_config(None, Path::new("/")).expect("a user without credentials").token, None);
    }

    #[test]
    fn a_relative_plugin_is_beside_the_file_that_names_it() {
        let dir = tempfile::tempdir().expect("directory");
        let paths = [("a", "login"), ("b", "./login")].map(|(name, command)| {
            let path = dir.path().join(name).join("config");
            std::fs::create_dir(dir.path().join(name)).expect("directory");
            let text = format!("users: [{{name: {name}, user: {{exec: {{command: {command}}}}}}}]");
            std::fs::write(&path, text).expect("written");
            path
        });
        let users = Kubeconfig::load_all(&paths).expect("kubeconfigs").users;
        let commands =
            Vec::from_iter(users.iter().filter_map(|user| user.body.get("user")?["exec"]["command"].as_str()));
        assert_eq!(commands, ["login", &dir.path().join("b/login").display().to_string()]);
    }
}
