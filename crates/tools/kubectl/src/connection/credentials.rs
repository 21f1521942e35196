//! Credentials from the program that a kubeconfig's user names under `exec`.

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Result, anyhow, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::ClientConfig;
use coracle_json::json;
use jiff::Timestamp;

use crate::fields::{strings, without_empty};

const BETA: &str = "client.authentication.k8s.io/v1beta1";
const STABLE: &str = "client.authentication.k8s.io/v1";

pub struct Plugin {
    exec: Value,
    program: PathBuf,
    cluster: Value,
}

impl Plugin {
    /// Fails if the settings of `user` are incomplete. Source: `validateAuthInfo` of `client-go/tools/clientcmd`.
    pub fn new(exec: &Value, user: &str, config: &ClientConfig) -> Result<Self> {
        let version = exec.api_version();
        let required = ["command", "apiVersion"].into_iter().chain((version == STABLE).then_some("interactiveMode"));
        for field in required {
            ensure!(
                !exec.str_at(&[field]).is_empty(),
                "{field} must be specified for {user} to use exec authentication plugin"
            );
        }
        ensure!([BETA, STABLE].contains(&version), "exec plugin: invalid apiVersion {version:?}");
        let mode = exec.str_at(&["interactiveMode"]);
        ensure!(
            matches!(mode, "" | "Never" | "IfAvailable" | "Always"),
            "invalid interactiveMode for {user}: {mode:?}"
        );

        let program = exec.str_at(&["command"]).into();
        let cluster = without_empty(json!({
            "server": &config.server, "tls-server-name": &config.tls_server_name,
            "insecure-skip-tls-verify": config.insecure_skip_tls_verify,
            "certificate-authority-data": config.ca_pem.as_ref().map(|pem| BASE64_STANDARD.encode(pem)),
        }));
        Ok(Self { exec: exec.clone(), program, cluster })
    }

    /// Runs the program. Returns its credentials, and when they expire.
    pub async fn credentials(&self) -> Result<(ClientConfig, Option<Timestamp>)> {
        crate::kuberc::Preferences::load()?.check_plugin(&self.program)?;
        let is_interactive = self.is_interactive()?;
        let version = self.exec.api_version();
        let mut request =
            json!({"apiVersion": version, "kind": "ExecCredential", "spec": {"interactive": is_interactive}});
        if self.exec["provideClusterInfo"] == true {
            request["spec"]["cluster"] = self.cluster.clone();
        }
        let mut command = tokio::process::Command::new(&self.program);
        command.args(strings(&self.exec["args"])).env("KUBERNETES_EXEC_INFO", request.to_string()).kill_on_drop(true);
        command.envs(
            self.exec["env"].items().iter().map(|variable| (variable.str_at(&["name"]), variable.str_at(&["value"]))),
        );
        command.stdin(if is_interactive { Stdio::inherit() } else { Stdio::null() }).stdout(Stdio::piped());

        let name = self.program.display();
        let child = command.spawn().map_err(|error| self.not_started(&error))?;
        let output = child.wait_with_output().await?;
        ensure!(
            output.status.success(),
            "exec: executable {name} failed with exit code {}",
            output.status.code().unwrap_or(-1)
        );

        // A parser's message could quote the credentials.
        let Ok(response) = coracle_json::from_slice::<Value>(&output.stdout) else {
            bail!("decoding stdout: json parse error: {name} printed no ExecCredential");
        };
        ensure!(
            response.api_version() == version,
            "exec plugin is configured to use API version {version}, plugin returned version {:?}",
            response.api_version()
        );

        let status = &response["status"];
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

    /// Returns whether the program gets standard input. Fails if it needs it and cannot have it.
    fn is_interactive(&self) -> Result<bool> {
        let obstacle = match std::io::stdin().is_terminal() {
            true => crate::manifest::is_stdin_read().then_some("used by stdin resource manifest reader"),
            false => Some("standard input is not a terminal"),
        };
        match (self.exec.str_at(&["interactiveMode"]), obstacle) {
            ("Always", Some(obstacle)) => bail!("exec plugin cannot support interactive mode: {obstacle}"),
            (mode, _) => Ok(mode != "Never" && obstacle.is_none()),
        }
    }

    fn not_started(&self, error: &std::io::Error) -> anyhow::Error {
        let name = self.program.display();
        if error.kind() != std::io::ErrorKind::NotFound {
            return anyhow!("exec: executable {name}: {error}");
        }

        let hint = self.exec["installHint"].as_str().unwrap_or("The kubeconfig's user needs this credential plugin.");
        anyhow!("exec: executable {name} not found\n\n{}", crate::output::escape_control(hint.trim_end()))
    }
}
