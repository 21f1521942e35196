//! The control protocol between commands and the running cluster: one JSON line in each direction over a root-only
//! socket.

use std::io::{BufRead as _, BufReader, ErrorKind, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::{DataDir, Error, Result, load_settings};

/// Maximum size of a request or response.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// An operation on the node's images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Request {
    ListImages,
    /// Loads an OCI layout (directory or archive) or a `docker save` archive from an absolute path.
    LoadImage {
        path: PathBuf,
        /// Name that overrides the one in the source.
        #[serde(default)]
        name: Option<String>,
    },
    PullImage {
        image: String,
        /// Tried in turn. If there are none, the node's are used.
        #[serde(default)]
        credentials: Vec<coracle_keyring::Credentials>,
    },
    RemoveImage {
        image: String,
        /// Removes the image even if containers use it.
        #[serde(default)]
        force: bool,
    },
    TagImage {
        image: String,
        name: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Response {
    Images(Vec<ImageRow>),
    Failed(String),
}

/// One name of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageRow {
    /// `repository:tag`, or empty for an image without names.
    pub name: String,
    /// `sha256:...`
    pub id: String,
    /// The manifest digest as known to registries: `sha256:...`.
    #[serde(default)]
    pub digest: String,
    /// Size in bytes.
    pub size: u64,
}

/// Returns `coracle` for the default data directory, otherwise a name derived from its path.
#[must_use]
pub fn instance_name(root: &Path) -> String {
    if root == Path::new("/var/lib/coracle") {
        return "coracle".to_owned();
    }
    // FNV-1a, because the name must be stable across releases.
    let hash = root
        .as_os_str()
        .as_encoded_bytes()
        .iter()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3));
    format!("coracle-{:08x}", hash >> 32)
}

/// Returns the path of an instance's control socket.
#[must_use]
pub fn socket_path(instance: &str) -> PathBuf {
    Path::new("/run").join(instance).join("control.sock")
}

/// Returns whether the process in the lock file runs with `--no-node`, and so has no control socket.
fn runs_without_node(folder: &DataDir) -> bool {
    let pid = std::fs::read_to_string(folder.root().join("lock")).ok().and_then(|text| text.trim().parse::<u32>().ok());
    let arguments = pid.and_then(|pid| std::fs::read(format!("/proc/{pid}/cmdline")).ok());
    arguments.is_some_and(|arguments| arguments.split(|byte| *byte == 0).any(|argument| argument == b"--no-node"))
}

/// Sends a request to the cluster that runs from the given data directory.
pub fn ask(folder: &DataDir, request: &Request) -> Result<Vec<ImageRow>> {
    // A standalone kubelet has no cluster settings.
    let is_standalone = !folder.exists() && folder.node().join("kubelet").exists();
    let path = socket_path(&if is_standalone { instance_name(folder.root()) } else { load_settings(folder)?.instance });
    let failed = |why: String| Error::Control { path: folder.root().to_owned(), why };
    let mut stream = UnixStream::connect(&path).map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => failed("only root may work on its images".to_owned()),
        _ if runs_without_node(folder) => Error::NoNode(folder.root().to_owned()),
        _ => failed(format!("is it running? ({error})")),
    })?;
    let mut line = coracle_json::to_vec(request).expect("requests are plain data");
    line.push(b'\n');
    stream.write_all(&line).map_err(|error| failed(error.to_string()))?;
    let mut answer = String::new();
    BufReader::new(stream).read_line(&mut answer).map_err(|error| failed(error.to_string()))?;
    match coracle_json::from_str(&answer) {
        Ok(Response::Images(images)) => Ok(images),
        Ok(Response::Failed(why)) => Err(Error::Refused(why)),
        Err(error) => Err(failed(error.to_string())),
    }
}
