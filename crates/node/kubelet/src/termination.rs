//! Reads termination messages. Source: `Container.terminationMessagePath` and `terminationMessagePolicy`.

use coracle_cri::ContainerStatus;

use crate::container::{ANNOTATION_MESSAGE_PATH, ANNOTATION_MESSAGE_POLICY};
use crate::logs;

/// The size limit of a message. Source: `MaxContainerTerminationMessageLength`.
const MESSAGE_BYTES_MAX: usize = 4096;
/// The limits of a message that is taken from the log.
const LOG_LINES_MAX: usize = 80;
const LOG_BYTES_MAX: usize = 2048;

/// Returns the runtime's message about an exited container, followed by the container's own.
pub(crate) async fn message(status: &ContainerStatus) -> String {
    let own = read_message(status).await;
    let separator = if status.message.is_empty() || own.is_empty() { "" } else { ": " };
    format!("{}{separator}{own}", status.message)
}

/// Returns the content of the termination message file. With `FallbackToLogsOnError`, a failed container with an empty
/// file gets the end of its log.
async fn read_message(status: &ContainerStatus) -> String {
    let annotation = |name: &str| status.annotations.get(name).map(String::as_str).unwrap_or_default();
    let path = annotation(ANNOTATION_MESSAGE_PATH);
    let mount = status.mounts.iter().find(|mount| mount.container_path == path && !path.is_empty());
    let written = match mount {
        Some(mount) => read_end(mount.host_path.clone()).await,
        None => String::new(),
    };
    let falls_back = annotation(ANNOTATION_MESSAGE_POLICY) == "FallbackToLogsOnError" && status.exit_code != 0;
    if !written.is_empty() || !falls_back {
        return written;
    }
    let log = status.log_path.clone();
    coracle_tasks::spawn_blocking(move || logs::tail_text(std::path::Path::new(&log), LOG_LINES_MAX, LOG_BYTES_MAX))
        .await
        .unwrap_or_default()
}

async fn read_end(path: String) -> String {
    let read = move || -> std::io::Result<String> {
        use std::io::{Read, Seek, SeekFrom};
        // The container may have replaced the file with a FIFO, which would block, or with a device node.
        let metadata = std::fs::metadata(&path)?;
        if !metadata.is_file() {
            return Ok(String::new());
        }
        let mut file = std::fs::File::open(path)?;
        let size = metadata.len();
        file.seek(SeekFrom::Start(size.saturating_sub(MESSAGE_BYTES_MAX as u64)))?;
        let mut bytes = Vec::new();
        file.take(MESSAGE_BYTES_MAX as u64).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    coracle_tasks::spawn_blocking(read).await.ok().and_then(Result::ok).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reads_only_regular_files() {
        assert_eq!(read_end("/dev/zero".to_owned()).await, "");
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path().join("message");
        std::fs::write(&path, "a".repeat(MESSAGE_BYTES_MAX) + "b").expect("write");
        let read = read_end(path.to_string_lossy().into_owned()).await;
        assert_eq!((read.len(), read.ends_with("ab")), (MESSAGE_BYTES_MAX, true));
    }
}
