//! Runs one plugin, with limits on its time and its output.

use std::io;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use coracle_cri::PodNetworkRequest;
use coracle_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;

use super::list::type_of;
use crate::Error;
use crate::network::POD_INTERFACE;

const OUTPUT_BYTES_MAX: u64 = 1 << 20;
/// How much of a plugin's output an error quotes.
const QUOTE_CHARS_MAX: usize = 400;

/// One operation, on any plugin of a list.
pub(super) struct Call<'a> {
    pub(super) command: &'static str,
    pub(super) bin_dirs: &'a [PathBuf],
    pub(super) sandbox: Option<&'a PodNetworkRequest>,
    pub(super) timeout: Duration,
}

pub(super) fn find(bin_dirs: &[PathBuf], name: &str) -> Result<PathBuf, Error> {
    bin_dirs.iter().map(|dir| dir.join(name)).find(|path| path.is_file()).ok_or_else(|| {
        let dirs = std::env::join_paths(bin_dirs).unwrap_or_default();
        Error::Cni(format!("CNI plugin {name:?} is not in {}: install it, or set --cni-bin-dir", dirs.display()))
    })
}

impl Call<'_> {
    /// Returns the plugin's result for ADD, and null otherwise.
    pub(super) async fn run(&self, input: &Value) -> Result<Value, Error> {
        let program = find(self.bin_dirs, type_of(input))?;
        let failed =
            |reason: String| Error::Cni(format!("CNI plugin {} ({}) {reason}", program.display(), self.command));
        let exchange = exchange(self.command(&program), input.to_string());
        let Ok(outcome) = tokio::time::timeout(self.timeout, exchange).await else {
            let remedy = "check the plugin's log, and that its own daemon runs";
            return Err(failed(format!("did not finish within {:?} and was killed: {remedy}", self.timeout)));
        };
        let (status, stdout, stderr) = outcome.map_err(|error| failed(format!("could not be run: {error}")))?;
        let output = coracle_json::from_slice::<Value>(&stdout).ok().filter(Value::is_object);
        match (status.success(), output) {
            (true, _) if self.command != "ADD" => Ok(Value::Null),
            (true, Some(result)) => Ok(result),
            (true, None) => Err(failed(format!(
                "printed {:?} instead of a result: check that it is a CNI plugin and supports the configuration's cniVersion",
                quote(&stdout)
            ))),
            (false, Some(error)) if error["msg"].is_string() => {
                let texts: Vec<&str> = ["msg", "details"].iter().filter_map(|field| error[*field].as_str()).collect();
                Err(failed(format!("failed: {}", quote(texts.join(": ").as_bytes()))))
            }
            (false, _) => Err(failed(format!("failed ({status}): {:?}", quote(&[stderr, stdout].concat())))),
        }
    }

    fn command(&self, program: &std::path::Path) -> Command {
        let mut command = Command::new(program);
        command
            .env("CNI_COMMAND", self.command)
            .env("CNI_PATH", std::env::join_paths(self.bin_dirs).unwrap_or_default());
        if let Some(PodNetworkRequest { sandbox_id, pod_name, pod_namespace, pod_uid, netns_path, .. }) = self.sandbox {
            let arguments = format!(
                "IgnoreUnknown=1;K8S_POD_NAMESPACE={pod_namespace};K8S_POD_NAME={pod_name};K8S_POD_INFRA_CONTAINER_ID={sandbox_id};K8S_POD_UID={pod_uid}"
            );
            // Plugins expect containerd's `/var/run/netns`, which Istio's agent mounts. Records keep `/run/netns`. The
            // namespace is gone after a reboot.
            let paths = [format!("/var{netns_path}"), netns_path.clone()];
            let netns = paths.into_iter().find(|path| std::path::Path::new(path).is_file()).unwrap_or_default();
            command.env("CNI_CONTAINERID", sandbox_id).env("CNI_NETNS", netns);
            command.env("CNI_IFNAME", POD_INTERFACE).env("CNI_ARGS", arguments);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        command
    }
}

async fn exchange(mut command: Command, input: String) -> io::Result<(ExitStatus, Vec<u8>, Vec<u8>)> {
    let mut child = command.spawn()?;
    let stdin = child.stdin.take();
    let write = async move {
        if let Some(mut stdin) = stdin {
            // A plugin that stops reading reports the reason in its exit status.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
    };
    let ((), stdout, stderr) = tokio::join!(write, read(child.stdout.take()), read(child.stderr.take()));
    Ok((child.wait().await?, stdout?, stderr?))
}

/// Closes the pipe at the limit, which ends a plugin that keeps printing.
async fn read(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).await?;
    }
    Ok(bytes)
}

fn quote(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim().chars().take(QUOTE_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    /// The plugin is a shell, which reads its input as a script; `$(…)` in it runs.
    async fn failure(script: &str, timeout: Duration) -> String {
        let call = Call { command: "ADD", bin_dirs: &["/bin".into()], sandbox: None, timeout };
        call.run(&json!({"type": "sh", "script": format!("$({script})")})).await.expect_err("a failure").to_string()
    }

    #[tokio::test]
    async fn reports_plugins_that_hang_or_fail() {
        let hung = failure("while kill -0 $$; do sleep 1; done", Duration::from_millis(100)).await;
        assert!(hung.contains("did not finish within 100ms and was killed: check"), "{hung}");
        let failed = failure("echo broken >&2", Duration::from_secs(60)).await;
        assert!(failed.contains("(ADD) failed (exit status: 127): \"broken"), "{failed}");
        assert!(find(&["/bin".into()], "absent").expect_err("absent").to_string().contains("--cni-bin-dir"));
    }
}
