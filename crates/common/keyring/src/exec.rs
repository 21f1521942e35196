//! Runs credential helpers and providers with limits on time and output.

use std::process::{Output, Stdio};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use crate::{Error, Result};

/// Source: the kubelet's timeout for credential providers.
const RUN_TIME_MAX: Duration = Duration::from_secs(60);
const OUTPUT_BYTES_MAX: u64 = 1 << 20;
/// Length of a program's standard error that is quoted in an error message.
const MESSAGE_CHARS_MAX: usize = 500;

/// Runs `command` with `input` on standard input. A non-zero exit status is not an error.
pub(crate) async fn run(command: &mut Command, input: &[u8]) -> Result<Output> {
    let result = tokio::time::timeout(RUN_TIME_MAX, communicate(command, input)).await;
    match result {
        Ok(output) => output.map_err(|error| failure(command, error.to_string())),
        Err(_) => Err(failure(command, format!("no response after {RUN_TIME_MAX:?}"))),
    }
}

pub(crate) fn failure(command: &Command, reason: String) -> Error {
    Error::Plugin { program: command.as_std().get_program().to_string_lossy().into_owned(), reason }
}

/// Describes an unsuccessful exit by its status and the start of standard error.
pub(crate) fn exit_failure(command: &Command, output: &Output) -> Error {
    let stderr: String = String::from_utf8_lossy(&output.stderr).trim().chars().take(MESSAGE_CHARS_MAX).collect();
    let separator = if stderr.is_empty() { "" } else { ": " };
    failure(command, format!("{}{separator}{stderr}", output.status))
}

async fn communicate(command: &mut Command, input: &[u8]) -> std::io::Result<Output> {
    // A program need not read its input. `command` keeps the reading end open, so the write cannot raise SIGPIPE.
    let (reader, writer) = std::io::pipe()?;
    command.stdin(reader).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut stdin = tokio::net::unix::pipe::Sender::from_owned_fd(writer.into())?;
    let mut child = command.spawn()?;
    let write = async move {
        stdin.write_all(input).await?;
        drop(stdin);
        std::future::pending().await
    };
    let stdout = read(child.stdout.take());
    let stderr = read(child.stderr.take());
    let (stdout, stderr) = tokio::select! {
        failed = write => failed,
        outputs = async { tokio::try_join!(stdout, stderr) } => outputs,
    }?;
    Ok(Output { status: child.wait().await?, stdout, stderr })
}

async fn read(pipe: Option<impl AsyncRead + Unpin>) -> std::io::Result<Vec<u8>> {
    let mut content = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(OUTPUT_BYTES_MAX + 1).read_to_end(&mut content).await?;
    }
    if content.len() as u64 > OUTPUT_BYTES_MAX {
        return Err(std::io::Error::other(format!("more than {OUTPUT_BYTES_MAX} bytes of output")));
    }
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stops_a_program_with_endless_output() {
        let error = run(&mut Command::new("yes"), b"").await.unwrap_err();
        assert_eq!(error.to_string(), "yes: more than 1048576 bytes of output");
    }
}
