//! Stock kubectl, bound to a cluster and a namespace.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Result;

use crate::{wait_for, wait_for_output};

/// Ends each value that a watch prints.
const SEPARATOR: u8 = 0x1e;

/// Runs kubectl, always with an explicit namespace.
#[derive(Debug, Clone)]
pub struct Kubectl {
    /// Selects the cluster and the user.
    pub kubeconfig: PathBuf,
    /// Passed with every command.
    pub namespace: String,
}

impl Kubectl {
    /// Builds a kubectl command that the caller can extend.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("kubectl");
        command.arg("--kubeconfig").arg(&self.kubeconfig).args(["--namespace", &self.namespace]).args(arguments);
        command.env_remove("KUBECONFIG").stdin(Stdio::null());
        // Before 1.35, kubectl may lose output over WebSocket on a busy machine. The tests of `exec` itself cover both
        // protocols.
        command.env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", "false");
        // Saves about a fifth of the CPU time of a short command.
        command.env("GOMAXPROCS", "1").env("GOGC", "800");
        command
    }

    /// Runs a command and returns its standard output.
    ///
    /// # Panics
    /// If the command fails.
    #[must_use]
    pub fn ok(&self, arguments: &[&str]) -> String {
        let output = self.command(arguments).output().expect("kubectl is installed");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "kubectl {arguments:?}:\n{text}{error}");
        text
    }

    /// Runs a command in a pod that makes the pod's container end. The end of a container kills its other processes, so the
    /// command may be killed after it has had its effect.
    ///
    /// # Panics
    /// If the command fails in another way.
    pub fn end_container(&self, pod: &str, command: &[&str]) {
        const KILLED: i32 = 137;

        let output = self.command(&["exec", pod, "--"]).args(command).output().expect("kubectl is installed");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(matches!(output.status.code(), Some(0 | KILLED)), "{command:?} in {pod}:\n{error}");
    }

    /// Runs a command that must fail and returns its standard error.
    ///
    /// # Panics
    /// If the command succeeds.
    #[must_use]
    pub fn fails(&self, arguments: &[&str]) -> String {
        let output = self.command(arguments).output().expect("kubectl is installed");
        assert!(
            !output.status.success(),
            "kubectl {arguments:?} succeeded: {}",
            String::from_utf8_lossy(&output.stdout)
        );
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    /// Runs a command with `input` on standard input. Returns whether it succeeded, and both outputs concatenated.
    pub fn with_input(&self, arguments: &[&str], input: &str) -> (bool, String) {
        let mut command = self.command(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("kubectl is installed");
        let mut stdin = child.stdin.take().expect("piped");
        // The write fails if the command exits early.
        let _ = stdin.write_all(input.as_bytes());
        drop(stdin);
        let output = child.wait_with_output().expect("kubectl ends");
        let text = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8_lossy(&text).into_owned())
    }

    /// Runs `kubectl apply -f -` with the manifest.
    ///
    /// # Panics
    /// If the command fails.
    pub fn apply(&self, manifest: &str) {
        // kubectl waits only 32 s for the OpenAPI documents, which an emulated guest may need longer to render.
        let (succeeded, text) = self.with_input(&["apply", "--request-timeout=10m", "-f", "-"], manifest);
        assert!(succeeded, "apply: {text}\n{manifest}");
    }

    /// Returns a field of an object by JSONPath (without braces), or an empty string if the object does not exist.
    #[must_use]
    pub fn value(&self, object: &str, jsonpath: &str) -> String {
        let path = format!("jsonpath={{{jsonpath}}}");
        let output = self.command(&["get", object, "-o", &path, "--ignore-not-found"]).output();
        output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
    }

    /// Waits until `kubectl describe` of an object contains all `parts`, and returns the output. Events lag behind the
    /// state that they report.
    ///
    /// # Panics
    /// If a part is still missing after `limit`. The message includes the description.
    pub fn wait_described(&self, object: &str, parts: &[&str], limit: Duration) -> String {
        wait_for(&format!("{parts:?} in the description of {object}"), limit, || {
            let described = self.ok(&["describe", object]);
            if parts.iter().all(|part| described.contains(part)) { Ok(described) } else { Err(described) }
        })
    }

    /// Waits until a field of an object equals `expected`.
    ///
    /// # Panics
    /// If it does not within `limit`. The message includes the object's description.
    pub fn wait(&self, object: &str, jsonpath: &str, expected: &str, limit: Duration) {
        let probe = || match object.split_once('/') {
            // An empty value may stand for a missing object, which a watch does not show.
            Some((kind, name)) if !expected.is_empty() => self.watch_until(kind, name, jsonpath, expected),
            _ => Ok(self.value(object, jsonpath)),
        };
        if let Err(error) = wait_for_output(&format!("{object} {jsonpath}"), expected, limit, probe) {
            let described = self.command(&["describe", object]).output().map(|output| output.stdout);
            panic!("{error}\n{}", String::from_utf8_lossy(&described.unwrap_or_default()));
        }
    }

    /// Watches a field until it equals `expected` or the watch ends, and returns its last value. This starts far fewer
    /// processes than polling does.
    fn watch_until(&self, kind: &str, name: &str, jsonpath: &str, expected: &str) -> Result<String> {
        let mut command = self.command(&["get", kind, "--watch", "--request-timeout=10s"]);
        command.arg(format!("--field-selector=metadata.name={name}"));
        command.arg(format!("--output=jsonpath={{{jsonpath}}}{}", char::from(SEPARATOR)));
        let mut watch = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let mut last = String::new();
        for value in BufReader::new(watch.stdout.take().expect("piped")).split(SEPARATOR).map_while(Result::ok) {
            last = String::from_utf8_lossy(&value).into_owned();
            if last == expected {
                break;
            }
        }
        watch.kill()?;
        watch.wait()?;
        Ok(last)
    }
}
