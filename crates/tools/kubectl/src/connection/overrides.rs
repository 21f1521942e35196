//! The flags that replace parts of the kubeconfig, and the settings that result.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::{ClientConfig, Kubeconfig, Named};
use coracle_json::json;

use super::Flags;
use super::credentials::Plugin;
use crate::fields::{merge, set_some, without_empty};

/// Begins a message that stock kubectl prints without `error:`.
pub const INVALID_CONFIGURATION: &str = "Error in configuration";

#[derive(Debug, Clone, Default, Args)]
pub struct Overrides {
    /// Address of the API server.
    #[arg(long, short, value_name = "URL")]
    server: Option<String>,
    /// Cluster of the kubeconfig to use.
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// User of the kubeconfig to use.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Bearer token.
    #[arg(long)]
    token: Option<String>,
    /// User name for basic authentication.
    #[arg(long, value_name = "NAME")]
    username: Option<String>,
    /// Password for basic authentication.
    #[arg(long)]
    password: Option<String>,
    /// Client certificate.
    #[arg(long, value_name = "FILE")]
    client_certificate: Option<PathBuf>,
    /// Key of the client certificate.
    #[arg(long, value_name = "FILE")]
    client_key: Option<PathBuf>,
    /// CA that signed the server's certificate.
    #[arg(long, value_name = "FILE")]
    certificate_authority: Option<PathBuf>,
    /// Name to verify the server's certificate against.
    #[arg(long, value_name = "NAME")]
    tls_server_name: Option<String>,
    /// HTTP proxy through which to reach the API server.
    #[arg(long, value_name = "URL")]
    proxy_url: Option<String>,
    /// Does not verify the server's certificate.
    #[arg(long)]
    insecure_skip_tls_verify: bool,
    /// User to impersonate, such as `system:serviceaccount:NAMESPACE:NAME`.
    #[arg(long = "as", value_name = "USER")]
    as_user: Option<String>,
    /// A group of that user.
    #[arg(long, value_name = "GROUP")]
    as_group: Vec<String>,
    /// UID of that user.
    #[arg(long, value_name = "UID")]
    as_uid: Option<String>,
    /// An extra attribute of that user.
    #[arg(long, value_name = "KEY=VALUE")]
    as_user_extra: Vec<String>,
    /// Time limit of each request; 0 for none.
    #[arg(long, value_name = "DURATION", value_parser = crate::fields::seconds_or_duration)]
    request_timeout: Option<Duration>,
    /// Fails unless the server has the client's version of Kubernetes.
    #[arg(long)]
    pub match_server_version: bool,
    /// Fails if the server sent a warning.
    #[arg(long)]
    pub warnings_as_errors: bool,
    /// From 6 on, logs each request; from 7, its headers; from 8, the bodies.
    #[arg(long = "v", short, value_name = "LEVEL", default_value_t = 0)]
    verbosity: u8,
}

/// All that decides how requests are sent.
pub struct Settings {
    pub config: ClientConfig,
    pub plugin: Option<Plugin>,
    pub timeout: Option<Duration>,
    pub verbosity: u8,
}

impl Overrides {
    /// Reads the kubeconfig. In a pod that has none, it uses the ServiceAccount.
    pub fn settings(&self, flags: &Flags) -> Result<Settings> {
        let paths = flags.kubeconfig_paths();
        let kubeconfig = self.kubeconfig(flags, &paths)?;

        let name = chosen(flags.context.as_deref(), &kubeconfig.current_context);
        let context = entry(&kubeconfig.contexts, "context", name)
            .with_context(|| format!("{INVALID_CONFIGURATION}: context was not found for specified context: {name}"))?;

        // Flags may stand in for an entry that the context names.
        let name = chosen(self.cluster.as_deref(), context.str_at(&["cluster"]));
        let has_address = self.cluster.is_none() && self.server.is_some();
        let cluster = entry(&kubeconfig.clusters, "cluster", name).or_else(|| has_address.then(|| json!({})));
        let mut cluster = cluster.with_context(|| format!("no server found for cluster {name:?}"))?;

        let user_name = chosen(self.user.as_deref(), context.str_at(&["user"]));
        let has_identity = self.user.is_none() && (self.token.is_some() || self.client_key.is_some());
        let user = entry(&kubeconfig.users, "user", user_name).or_else(|| has_identity.then(|| json!({})));
        let mut user = user.with_context(|| format!("auth info {user_name:?} does not exist"))?;

        self.replace(&mut cluster, &mut user)?;
        ensure!(cluster["server"].is_string(), "kubeconfig: current-context is not set, or its cluster has no server");

        // Only kubectl runs credential plugins.
        let exec = user["exec"].take();
        let config = single(&cluster, &user, &context["namespace"])?.client_config(None, Path::new(""))?;
        let needs_plugin = exec.is_object() && !config.has_credentials() && !config.is_plain_http();
        let plugin = needs_plugin.then(|| Plugin::new(&exec, user_name, &config)).transpose()?;

        let timeout = self.request_timeout.filter(|timeout| !timeout.is_zero());
        Ok(Settings { config, plugin, timeout, verbosity: self.verbosity })
    }

    fn kubeconfig(&self, flags: &Flags, paths: &[PathBuf]) -> Result<Kubeconfig> {
        if let Some(path) = flags.kubeconfig.as_ref().filter(|path| !path.exists()) {
            bail!("stat {}: no such file or directory", path.display());
        }

        let is_absent = flags.data_dir.is_none() && !paths.iter().any(|path| path.exists());
        match is_absent.then(in_cluster) {
            Some(Some(kubeconfig)) => Ok(kubeconfig),
            Some(None) if self.server.is_some() => Ok(Kubeconfig::default()),
            _ => super::kubeconfig::load(paths),
        }
    }

    fn replace(&self, cluster: &mut Value, user: &mut Value) -> Result<()> {
        if self.server.is_some() {
            cluster["tls-server-name"] = Value::Null;
        }
        if self.insecure_skip_tls_verify || self.certificate_authority.is_some() {
            merge(
                cluster,
                &json!({"insecure-skip-tls-verify": self.insecure_skip_tls_verify,
                "certificate-authority": &self.certificate_authority, "certificate-authority-data": null}),
            );
        }
        set_some(cluster, "server", json!(&self.server));
        set_some(cluster, "tls-server-name", json!(&self.tls_server_name));
        set_some(cluster, "proxy-url", json!(&self.proxy_url));

        let mut extra = json!({});
        for pair in &self.as_user_extra {
            let (key, value) = pair.split_once('=').context("--as-user-extra takes KEY=VALUE")?;
            extra[key] = [extra[key].items(), &[value.into()]].concat().into();
        }
        let given = without_empty(json!({
            "token": &self.token, "username": &self.username, "password": &self.password,
            "client-certificate": &self.client_certificate, "client-key": &self.client_key,
            "as": &self.as_user, "as-groups": &self.as_group, "as-uid": &self.as_uid, "as-user-extra": extra,
        }));
        for (field, other_form) in [
            ("token", "tokenFile"),
            ("client-certificate", "client-certificate-data"),
            ("client-key", "client-key-data"),
        ] {
            if given.get(field).is_some() {
                user[other_form] = Value::Null;
            }
        }
        merge(user, &given);
        Ok(())
    }
}

fn chosen<'a>(flag: Option<&'a str>, default: &'a str) -> &'a str {
    flag.filter(|name| !name.is_empty()).unwrap_or(default)
}

/// Returns the fields of an entry, or `None` if it does not exist. Without a name there are no fields.
fn entry(list: &[Named], kind: &str, name: &str) -> Option<Value> {
    let Some(found) = list.iter().find(|entry| entry.name == name) else { return name.is_empty().then(|| json!({})) };
    Some(found.body.get(kind).filter(|body| body.is_object()).cloned().unwrap_or_else(|| json!({})))
}

fn single(cluster: &Value, user: &Value, namespace: &Value) -> Result<Kubeconfig> {
    Ok(coracle_json::from_value(json!({
        "current-context": "it", "clusters": [{"name": "it", "cluster": cluster}], "users": [{"name": "it", "user": user}],
        "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it", "namespace": namespace}}],
    }))?)
}

fn in_cluster() -> Option<Kubeconfig> {
    let config = ClientConfig::in_cluster().ok()?;
    let cluster =
        json!({"server": &config.server, "certificate-authority-data": BASE64_STANDARD.encode(config.ca_pem?)});
    single(&cluster, &json!({"tokenFile": &config.token_file}), &json!(&config.namespace)).ok()
}
