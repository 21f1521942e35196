//! The flags of `config set-credentials`.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_json::json;

use crate::fields::{merge, set_or_remove, without_empty};

#[derive(Debug, Args)]
pub struct Credentials {
    /// Client certificate.
    #[arg(long, value_name = "FILE")]
    client_certificate: Option<PathBuf>,
    /// Key of the client certificate.
    #[arg(long, value_name = "FILE")]
    client_key: Option<PathBuf>,
    /// Bearer token.
    #[arg(long)]
    token: Option<String>,
    /// User name for basic authentication.
    #[arg(long, value_name = "NAME")]
    username: Option<String>,
    /// Password for basic authentication.
    #[arg(long)]
    password: Option<String>,
    /// Program that prints credentials.
    #[arg(long, value_name = "PROGRAM")]
    exec_command: Option<String>,
    /// Its API, such as `client.authentication.k8s.io/v1`.
    #[arg(long, value_name = "VERSION")]
    exec_api_version: Option<String>,
    /// Its arguments.
    #[arg(long, value_name = "ARGUMENT", value_delimiter = ',')]
    exec_arg: Vec<String>,
    /// One of its environment variables; `KEY-` removes it.
    #[arg(long, value_name = "KEY=VALUE")]
    exec_env: Vec<String>,
    /// Whether it reads the terminal.
    #[arg(long, value_name = "MODE", value_parser = ["IfAvailable", "Never", "Always"])]
    exec_interactive_mode: Option<String>,
    /// Whether it is told the cluster's address and CA.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    exec_provide_cluster_info: Option<bool>,
}

impl Credentials {
    /// Returns the fields to set in `user`. An empty one is to be removed.
    pub fn fields(&self, user: &Value) -> Result<Value> {
        let is_basic = self.username.is_some() || self.password.is_some();
        ensure!(
            !is_basic || self.token.is_none(),
            "you cannot specify more than one authentication method at the same time: --token, --username/--password"
        );
        let cleared = self.token.as_ref().map(|_| "");
        Ok(json!({
            "client-certificate": &self.client_certificate, "client-key": &self.client_key, "exec": self.exec(&user["exec"]),
            "token": self.token.as_deref().or(is_basic.then_some("")),
            "username": self.username.as_deref().or(cleared), "password": self.password.as_deref().or(cleared),
        }))
    }

    fn exec(&self, old: &Value) -> Value {
        let mut exec = if old.is_object() { old.clone() } else { Value::Null };
        if let Some(command) = &self.exec_command {
            merge(&mut exec, &json!({"command": command, "args": null}));
        }
        let given = json!({"apiVersion": &self.exec_api_version, "args": &self.exec_arg, "interactiveMode": &self.exec_interactive_mode});
        merge(&mut exec, &without_empty(given));
        if let Some(provides) = self.exec_provide_cluster_info {
            exec["provideClusterInfo"] = provides.into();
        }

        let mut variables = exec["env"].items().to_vec();
        for text in &self.exec_env {
            let pair = text.split_once('=');
            variables.retain(|variable| variable["name"] != pair.map_or(text.trim_end_matches('-'), |(name, _)| name));
            variables.extend(pair.map(|(name, value)| json!({"name": name, "value": value})));
        }
        set_or_remove(&mut exec, "env", variables.into());
        exec
    }
}
