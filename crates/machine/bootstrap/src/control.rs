//! The control protocol between commands and the running cluster: one JSON line in each direction over a root-only
//! socket.

use std::io::{BufRead as _, BufReader, ErrorKind, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_api_meta::fnv;
use coracle_keyring::Credentials;
use coracle_problems::Findings;
use serde::{Deserialize, Serialize};

use crate::{DataDir, Error, Result, load_settings};

/// Maximum size of a request or response.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// How long a node gets for its self-test, which gives each check half of that.
const SELF_TEST_TIME_MAX: Duration = Duration::from_secs(20);

/// What a command asks of the node. All other work on images happens in the store itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Request {
    /// Pulls an image with the node's proxy settings.
    PullImage {
        /// The name of the image.
        image: String,
        /// Tried in turn. If there are none, the node's are used.
        #[serde(default)]
        credentials: Vec<Credentials>,
    },
    /// Asks which loops and helper processes hang. Only `coracle status` of release 0.8.0 sends it.
    Health,
    /// Tries DNS, the Ingress proxy and the disk.
    SelfTest,
}

/// The node's reply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Response {
    /// The image that was pulled, in a list as nodes of earlier releases send it.
    Images([PulledImage; 1]),
    /// What hangs, if anything does.
    Stuck(Option<String>),
    /// The result of the self-test.
    Tested(Findings),
    /// The message for the user.
    Failed(String),
}

/// An image that is in the node's store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PulledImage {
    /// `sha256:...`
    pub id: String,
}

/// Returns `coracle` for the default data directory, otherwise a name derived from its path.
#[must_use]
pub fn instance_name(root: &Path) -> String {
    if root == Path::new("/var/lib/coracle") {
        return "coracle".to_owned();
    }
    // FNV-1a, because the name must be stable across releases.
    let hash = fnv::hash64(&[root.as_os_str().as_encoded_bytes()]);
    format!("coracle-{:08x}", hash >> 32)
}

/// Returns the path of an instance's control socket.
#[must_use]
pub fn socket_path(instance: &str) -> PathBuf {
    Path::new("/run").join(instance).join("control.sock")
}

/// Fails if the process in the lock file runs with `--no-node`, and so has neither images nor a control socket.
pub fn check_has_node(data_dir: &DataDir) -> Result<()> {
    let pid =
        std::fs::read_to_string(data_dir.root().join("lock")).ok().and_then(|text| text.trim().parse::<u32>().ok());
    let arguments = pid.and_then(|pid| std::fs::read(format!("/proc/{pid}/cmdline")).ok());
    let is_flag = |arguments: Vec<u8>| arguments.split(|byte| *byte == 0).any(|argument| argument == b"--no-node");
    let is_recorded = |flags: crate::RunningFlags| flags.pairs().iter().any(|(key, _)| key == "no-node");
    if arguments.is_some_and(is_flag) || crate::RunningFlags::load(data_dir).is_some_and(is_recorded) {
        return Err(Error::NoNode(data_dir.root().to_owned()));
    }
    Ok(())
}

/// Has the node that runs from the given data directory pull an image. Returns the image's ID.
pub fn pull(data_dir: &DataDir, image: &str, credentials: &[Credentials]) -> Result<String> {
    check_has_node(data_dir)?;
    // A standalone kubelet has no cluster settings.
    let is_standalone = !data_dir.exists() && data_dir.node().join("kubelet").exists();
    let path =
        socket_path(&if is_standalone { instance_name(data_dir.root()) } else { load_settings(data_dir)?.instance });
    let failed = |reason: String| Error::Control { path: data_dir.root().to_owned(), reason };
    let stream = UnixStream::connect(&path).map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => failed("only root may work on its images".to_owned()),
        ErrorKind::NotFound | ErrorKind::ConnectionRefused => Error::NotRunning(data_dir.root().to_owned()),
        _ => failed(error.to_string()),
    })?;
    let request = Request::PullImage { image: image.to_owned(), credentials: credentials.to_vec() };
    match exchange(stream, &request).map_err(|error| failed(error.to_string()))? {
        Response::Images([image]) => Ok(image.id),
        Response::Failed(reason) => Err(Error::Refused(reason)),
        Response::Stuck(_) | Response::Tested(_) => Err(failed("unexpected response".to_owned())),
    }
}

/// Has the node behind a control socket test itself. Blocks.
pub fn self_test(socket: &Path) -> std::io::Result<Findings> {
    let stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(SELF_TEST_TIME_MAX))?;
    match exchange(stream, &Request::SelfTest)? {
        Response::Tested(findings) => Ok(findings),
        _ => Err(std::io::Error::new(ErrorKind::Unsupported, "the process has no probes")),
    }
}

fn exchange(mut stream: UnixStream, request: &Request) -> std::io::Result<Response> {
    let mut line = coracle_json::to_vec(request).expect("requests are plain data");
    line.push(b'\n');
    stream.write_all(&line)?;

    let mut response = String::new();
    BufReader::new(stream).read_line(&mut response)?;
    coracle_json::from_str(&response).map_err(std::io::Error::other)
}
