//! The part of a backup that runs on each node, behind the kubelet's route `/backup`, and the client of that route.

use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use coracle_client::Client;
use coracle_image::{ImageStore, Reference};
use coracle_kubelet::{Exporter, Pods};
use serde::{Deserialize, Serialize};

use crate::freeze::{self, Frozen};
use crate::stream::BodyReader;
use crate::wire::{self, BUFFER_BYTES, Chunks, printable};
use crate::{tree, wait};

/// How long a node may take to begin its response.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(60);
/// How long it may then send nothing. Measuring large volumes takes long.
const STALL_TIME_MAX: Duration = Duration::from_secs(120);
const SURVEY_TIME_MAX: Duration = Duration::from_secs(600);
const SURVEY_BYTES_MAX: u64 = 512 << 10;

/// The body of a request. The response is in chunks, which end with the message if the node fails.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Request {
    /// Responds with a [`Survey`] in JSON.
    Survey { dirs: Vec<String> },
    /// Responds with one tree for each directory. The pods that use the PVCs are frozen meanwhile.
    Volumes { dirs: Vec<String>, claims: Vec<String> },
    /// Responds with an archive of the images.
    Images { tags: Vec<String> },
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Survey {
    /// The size of the volumes together.
    pub volume_bytes: u64,
    /// The directories that the node does not have.
    pub missing: Vec<String>,
    /// Those that were built or loaded.
    pub images: Vec<Image>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Image {
    pub id: String,
    pub tags: Vec<String>,
    pub bytes: u64,
    /// The store has the archives of its layers.
    pub can_save: bool,
}

/// Sends a request to a node through the API server, and returns the response.
pub(crate) fn call(client: &Client, node: &str, request: &Request) -> Result<impl Read + use<>> {
    let stall_time_max = if matches!(request, Request::Survey { .. }) { SURVEY_TIME_MAX } else { STALL_TIME_MAX };
    let request = http::Request::post(format!("/api/v1/nodes/{node}/proxy/backup"))
        .body(coracle_json::to_vec(request)?.into())?;
    let response = wait(async { tokio::time::timeout(RESPONSE_TIME_MAX, client.send(request)).await });
    match response.map_err(|_| anyhow!("it does not respond"))? {
        Err(error) if error.to_string().contains("404 page not found") => bail!("it runs no Coracle that has backups"),
        Err(error) => bail!("{}", printable(&error.with_causes())),
        Ok(response) => Ok(BufReader::with_capacity(
            BUFFER_BYTES,
            Chunks::new(BodyReader::new(response.into_body(), stall_time_max)),
        )),
    }
}

pub(crate) fn survey(client: &Client, node: &str, dirs: Vec<String>) -> Result<Survey> {
    let response = call(client, node, &Request::Survey { dirs })?;
    Ok(coracle_json::from_str(&io::read_to_string(response.take(SURVEY_BYTES_MAX))?)?)
}

/// The volumes and images of a node, for its kubelet to serve.
pub struct NodeData {
    volumes_dir: PathBuf,
    images: ImageStore,
    program: PathBuf,
    /// The file that lists the frozen cgroups. Its lock admits one backup at a time.
    record: Mutex<PathBuf>,
}

impl std::fmt::Debug for NodeData {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NodeData")
    }
}

impl NodeData {
    /// Also thaws what an earlier process has left frozen. `program` is this binary, and `run_dir` does not survive a
    /// reboot.
    #[must_use]
    pub fn start(volumes_dir: PathBuf, images: ImageStore, program: PathBuf, run_dir: &Path) -> Self {
        let record = run_dir.join("frozen-pods");
        if let Err(error) = freeze::thaw(&record) {
            tracing::error!("failed to thaw the pods of an interrupted backup: {error:#}");
        }
        Self { volumes_dir, images, program, record: Mutex::new(record) }
    }

    fn respond(&self, request: &[u8], pods: &Pods, out: &mut dyn Write) -> Result<()> {
        match coracle_json::from_slice(request).context("the request is of a newer Coracle: upgrade this node")? {
            Request::Survey { dirs } => Ok(out.write_all(&coracle_json::to_vec(&self.survey(dirs)?)?)?),
            Request::Volumes { dirs, claims } => {
                let record = self.record.try_lock().map_err(|_| anyhow!("another backup is copying volumes there"))?;
                let frozen = Frozen::begin(pods, &claims, &self.program, &record)?;
                for dir in &dirs {
                    tree::pack(&self.volume(dir)?, out)?;
                }
                frozen.end()
            }
            Request::Images { tags } => {
                let image = |tag: &String| anyhow::Ok((self.images.resolve(tag)?, vec![Reference::parse(tag)?]));
                Ok(self.images.save(&tags.iter().map(image).collect::<Result<Vec<_>>>()?, out)?)
            }
        }
    }

    fn volume(&self, dir: &str) -> Result<PathBuf> {
        ensure!(tree::is_name(dir.as_bytes()) && !dir.starts_with('.'), "{dir:?} is not the directory of a volume");
        Ok(self.volumes_dir.join(dir))
    }

    fn survey(&self, dirs: Vec<String>) -> Result<Survey> {
        let mut survey = Survey::default();
        for dir in dirs {
            let path = self.volume(&dir)?;
            match path.symlink_metadata().is_ok_and(|found| found.is_dir()) {
                true => survey.volume_bytes += coracle_host::fs::disk_usage(&path).0,
                false => survey.missing.push(dir),
            }
        }
        for image in self.images.list().into_iter().filter(|image| image.pinned && !image.tags.is_empty()) {
            let (id, can_save) = (image.id.to_string(), self.images.can_save(&image));
            survey.images.push(Image { id, tags: image.tags.into_iter().collect(), bytes: image.size, can_save });
        }
        Ok(survey)
    }
}

impl Exporter for NodeData {
    fn export(&self, request: &[u8], pods: &Pods, out: &mut dyn Write) -> io::Result<()> {
        match wire::put_chunks(out, |chunks| self.respond(request, pods, chunks)) {
            Ok(()) => Ok(()),
            Err(error) => wire::put_failure(out, &format!("{error:#}")),
        }
    }
}
