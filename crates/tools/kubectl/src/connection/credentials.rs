//! Credentials from the program that a kubeconfig's user names under `exec`.

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, Result, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::ClientConfig;
use coracle_json::json;
use jiff::Timestamp;

use crate::fields::{items, strings, without_empty};

pub struct Plugin {
    exec: Value,
    program: PathBuf,
    cluster: Value,
}

impl Plugin {
    /// A relative path with a slash starts at the directory of one of `kubeconfigs`.
    pub fn new(exec: &Value, config: &ClientConfig, kubeconfigs: &[PathBuf]) -> Self {
        let command = exec.str_at(&["command"]);
        let mut beside = kubeconfigs.iter().filter_map(|path| Some(path.parent()?.join(command)));
        let program = beside.find(|path| command.contains('/') && path.exists()).unwrap_or_else(|| command.into());
        let cluster = without_empty(json!({
            "server": &config.server, "tls-server-name": &config.tls_server_name,
            "insecure-skip-tls-verify": config.insecure_skip_tls_verify,
            "certificate-authority-data": config.ca_pem.as_ref().map(|pem| BASE64_STANDARD.encode(pem)),
        }));
        Self { exec: exec.clone(), program, cluster }
    }

    /// Runs the program. Returns its credentials, and when they expire.
    pub async fn credentials(&self) -> Result<(ClientConfig, Option<Timestamp>)> {
        let mode = self.exec.str_at(&["interactiveMode"]);
        let is_interactive = mode != "Never" && std::io::stdin().is_terminal();
        ensure!(
            is_interactive || mode != "Always",
            "exec plugin cannot support interactive mode: standard input is not a terminal"
        );

        let version = self.exec.api_version();
        let mut request =
            json!({"apiVersion": version, "kind": "ExecCredential", "spec": {"interactive": is_interactive}});
        if self.exec["provideClusterInfo"] == true {
            request["spec"]["cluster"] = self.cluster.clone();
        }
        let mut command = tokio::process::Command::new(&self.program);
        command.args(strings(&self.exec["args"])).env("KUBERNETES_EXEC_INFO", request.to_string()).kill_on_drop(true);
        command.envs(
            items(&self.exec["env"]).iter().map(|variable| (variable.str_at(&["name"]), variable.str_at(&["value"]))),
        );
        command.stdin(if is_interactive { Stdio::inherit() } else { Stdio::null() }).stdout(Stdio::piped());

        let name = self.program.display();
        let hint = self.exec.str_at(&["installHint"]);
        let child = command.spawn().map_err(|error| anyhow!("exec: executable {name}: {error}\n{hint}"))?;
        let output = child.wait_with_output().await?;
        ensure!(
            output.status.success(),
            "exec: executable {name} failed with exit code {}",
            output.status.code().unwrap_or(-1)
        );

        // A parser's message could quote the credentials.
        let response = coracle_json::from_slice::<Value>(&output.stdout).ok().filter(|it| it.api_version() == version);
        let status =
            &response.with_context(|| format!("exec: {name} printed no ExecCredential of {version}"))?["status"];
        let config = ClientConfig {
            token: status["token"].as_str().map(Into::into),
            client_cert_pem: status["clientCertificateData"].as_str().map(Into::into),
            client_key_pem: status["clientKeyData"].as_str().map(Into::into),
            ..ClientConfig::default()
        };
        ensure!(
            config.token.is_some() || config.client_key_pem.is_some(),
            "exec plugin didn't return a token or cert/key pair"
        );
        Ok((config, status["expirationTimestamp"].as_str().map(str::parse).transpose()?))
    }
}
