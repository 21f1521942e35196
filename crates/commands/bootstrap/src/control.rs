//! The control protocol between commands and the running cluster: one JSON line in each direction over a root-only
//! socket.

use std::io::{BufRead as _, BufReader, ErrorKind, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use coracle_api_meta::fnv;
use coracle_image::ImageRecord;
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

impl ImageRow {
    /// Returns one row for each tag of an image, or one without a name.
    #[must_use]
    pub fn of(record: &ImageRecord) -> Vec<Self> {
        let row = |name: &str| Self {
            name: name.to_owned(),
            id: record.id.to_string(),
            digest: digest_of(record, name),
            size: record.size,
        };
        if record.tags.is_empty() { vec![row("")] } else { record.tags.iter().map(|tag| row(tag)).collect() }
    }
}

/// Returns the digest in the repository of `name`, which may be that of a multi-platform index, or else the manifest
/// digest.
fn digest_of(record: &ImageRecord, name: &str) -> String {
    let repository = name.rsplit_once(':').map_or(name, |(repository, _)| repository);
    let found = record.digests.iter().filter_map(|digest| digest.split_once('@'));
    let own = found.into_iter().find(|(other, _)| *other == repository);
    own.map_or_else(|| record.manifest.to_string(), |(_, digest)| digest.to_owned())
}

/// Refuses the removal of an image that has users, such as `pod default/web`.
pub fn check_no_users(image: &str, users: &[String]) -> Result<()> {
    let remedy = match users {
        [] => return Ok(()),
        [user] => format!("{user}: delete it first"),
        [user, others @ ..] => format!("{user} and {} more: delete them first", others.len()),
    };
    Err(Error::Refused(format!("image {image:?} is used by {remedy}, or add --force")))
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

/// Returns whether the process in the lock file runs with `--no-node`, and so has no control socket.
fn runs_without_node(data_dir: &DataDir) -> bool {
    let pid =
        std::fs::read_to_string(data_dir.root().join("lock")).ok().and_then(|text| text.trim().parse::<u32>().ok());
    let arguments = pid.and_then(|pid| std::fs::read(format!("/proc/{pid}/cmdline")).ok());
    arguments.is_some_and(|arguments| arguments.split(|byte| *byte == 0).any(|argument| argument == b"--no-node"))
}

/// Sends a request to the cluster that runs from the given data directory.
pub fn call(data_dir: &DataDir, request: &Request) -> Result<Vec<ImageRow>> {
    // A standalone kubelet has no cluster settings.
    let is_standalone = !data_dir.exists() && data_dir.node().join("kubelet").exists();
    let path =
        socket_path(&if is_standalone { instance_name(data_dir.root()) } else { load_settings(data_dir)?.instance });
    let failed = |reason: String| Error::Control { path: data_dir.root().to_owned(), reason };
    let mut stream = UnixStream::connect(&path).map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => failed("only root may work on its images".to_owned()),
        _ if runs_without_node(data_dir) => Error::NoNode(data_dir.root().to_owned()),
        ErrorKind::NotFound | ErrorKind::ConnectionRefused => Error::NotRunning(data_dir.root().to_owned()),
        _ => failed(error.to_string()),
    })?;
    let mut line = coracle_json::to_vec(request).expect("requests are plain data");
    line.push(b'\n');
    stream.write_all(&line).map_err(|error| failed(error.to_string()))?;
    let mut response = String::new();
    BufReader::new(stream).read_line(&mut response).map_err(|error| failed(error.to_string()))?;
    match coracle_json::from_str(&response) {
        Ok(Response::Images(images)) => Ok(images),
        Ok(Response::Failed(reason)) => Err(Error::Refused(reason)),
        Err(error) => Err(failed(error.to_string())),
    }
}
