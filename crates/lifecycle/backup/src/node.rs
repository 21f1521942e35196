//! The part of a backup that runs on each node, behind the kubelet's route `/backup`.
//!
//! That route takes the transfers of the volume layer, and each [`Request`].

mod client;
pub(crate) mod postgres;
mod stream;

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;
use coracle_image::{ImageStore, Reference};
use coracle_kubelet::{BackupHold, ExportStream, Exporter, Pods};
use coracle_volumes::{MESSAGE_BYTES_MAX, Server, VolumeId, Volumes};
use serde::{Deserialize, Serialize};

pub use self::client::remote;
pub(crate) use self::client::{DIRECT, call, call_slow, survey};
use crate::freeze::{ListContainers, Machine, Users};
use crate::wire;

/// The size is only an estimate, and the many files of one namespace must not make the whole node seem unresponsive.
const MEASURE_TIME_MAX: Duration = Duration::from_secs(60);

/// The body of a request. The response is in chunks, which end with the message if the node fails.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Request {
    /// Responds with a [`Survey`] in JSON.
    Survey { dirs: Vec<String> },
    /// Responds with an archive of the images.
    Images { tags: Vec<String> },
    /// Responds with the time of the last write to a PVC's directory, as text.
    LastWrite { dir: String },
    /// Responds with the [`postgres::Instance`] in a PVC's directory, in JSON.
    Postgres { dir: String },
    /// Runs a pod's pre hook.
    Hold(BackupHold),
    /// Keeps the post hooks of a backup from running yet.
    Renew { holder: String },
    /// Runs a pod's post hook.
    Release { holder: String, uid: String },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Survey {
    /// The size of the volumes together.
    pub volume_bytes: u64,
    /// The directories that the node does not have.
    pub missing: BTreeSet<String>,
    /// Those that were built or loaded.
    pub images: Vec<Image>,
    pub container_volumes: Result<Vec<ContainerVolume>, String>,
    /// Always set, because release 0.8.0 rejects a response without it.
    can_pause: bool,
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

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ContainerVolume {
    pub name: String,
    /// Its `volume.json`, if that can be read.
    pub record: Option<String>,
    pub bytes: u64,
    /// The names of the containers that mount it.
    pub users: Vec<String>,
    /// The directory of another volume of that name, which the node cannot send.
    pub shadowed: Option<PathBuf>,
}

/// Returns the volumes that a backup takes from the node in `data_dir`. A named cluster also has those of the user's engine.
pub(crate) fn volumes_of(data_dir: &DataDir) -> Volumes {
    Volumes::in_data_dir(data_dir.root()).with_engine(&engine_of(data_dir))
}

fn engine_of(data_dir: &DataDir) -> PathBuf {
    coracle_location::engine_of(data_dir, coracle_instance::is_root()).root().to_owned()
}

/// The volumes and images of a node, for its kubelet to serve.
pub struct NodeData {
    volumes: Volumes,
    transfers: Server,
    images: ImageStore,
    machine: Arc<Machine>,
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
    pub fn start(
        data_dir: &DataDir,
        images: ImageStore,
        containers: Option<ListContainers>,
        program: PathBuf,
        run_dir: &Path,
    ) -> Self {
        let volumes = volumes_of(data_dir);
        volumes.resume_removals();
        let engines = [data_dir.root().to_owned(), engine_of(data_dir)].into();
        let machine = Arc::new(Machine::start(engines, containers, program, run_dir));
        Self { transfers: Server::new(volumes.clone()), volumes, images, machine }
    }

    fn respond(&self, request: &[u8], users: &Users, out: &mut dyn Write) -> Result<()> {
        match coracle_json::from_slice(request).context("the request is of a newer Coracle: upgrade this node")? {
            Request::Survey { dirs } => Ok(out.write_all(&coracle_json::to_vec(&self.survey(dirs)?)?)?),
            Request::LastWrite { dir } => Ok(write!(out, "{}", last_write(&self.volumes, &VolumeId::Claim(dir))?)?),
            Request::Postgres { dir } => {
                let instance = postgres::Instance::read(&self.volumes.path(&VolumeId::Claim(dir))?)?;
                Ok(out.write_all(&coracle_json::to_vec(&instance)?)?)
            }
            Request::Hold(hold) => Ok(users.pods.hold(hold)?),
            Request::Renew { holder } => {
                users.pods.renew(&holder);
                Ok(())
            }
            Request::Release { holder, uid } => Ok(users.pods.release(&holder, &uid)?),
            Request::Images { tags } => {
                let image = |tag: &String| anyhow::Ok((self.images.resolve(tag)?, vec![Reference::parse(tag)?]));
                Ok(self.images.save_unchecked(&tags.iter().map(image).collect::<Result<Vec<_>>>()?, out)?)
            }
        }
    }

    fn container_volumes(&self) -> Result<Vec<ContainerVolume>> {
        self.volumes.check_containers_disk()?;
        let containers = self.machine.containers()?;
        let mut volumes = Vec::new();
        for id in self.volumes.list()? {
            let VolumeId::Container(name) = &id else { continue };
            let users = containers.iter().filter(|it| it.volumes.contains(name)).map(|it| it.name.clone()).collect();
            let record = self.volumes.record(&id).ok().flatten();
            let shadowed = self.volumes.shadowed_by(&id);
            volumes.push(ContainerVolume {
                name: name.clone(),
                record,
                bytes: self.volumes.size(&id)?,
                users,
                shadowed,
            });
        }
        Ok(volumes)
    }

    fn survey(&self, dirs: Vec<String>) -> Result<Survey> {
        let mut survey = Survey {
            volume_bytes: 0,
            missing: BTreeSet::new(),
            images: Vec::new(),
            container_volumes: self.container_volumes().map_err(|error| format!("{error:#}")),
            can_pause: true,
        };
        let began = Instant::now();
        for dir in dirs {
            let id = VolumeId::Claim(dir.clone());
            match self.volumes.exists(&id) {
                true if began.elapsed() > MEASURE_TIME_MAX => {}
                true => survey.volume_bytes += self.volumes.size(&id)?,
                false => _ = survey.missing.insert(dir),
            }
        }
        for image in self.images.list().into_iter().filter(|image| image.pinned && !image.tags.is_empty()) {
            let image = self.images.repaired(image);
            let id = image.id.to_string();
            let can_save = self.images.can_save(&image);
            survey.images.push(Image { id, tags: image.tags.into_iter().collect(), bytes: image.size, can_save });
        }
        Ok(survey)
    }
}

impl Exporter for NodeData {
    fn export(&self, request: &[u8], pods: &Pods, out: &mut dyn Write) -> io::Result<()> {
        let users = Users { machine: self.machine.clone(), pods: pods.clone() };
        if Server::understands(request) {
            let response = self.transfers.respond(request.to_vec(), Box::new(users))?;
            return response.parts().iter().try_for_each(|part| out.write_all(part));
        }

        match wire::put_chunks(out, |chunks| self.respond(request, &users, chunks)) {
            Ok(()) => Ok(()),
            Err(error) => wire::put_failure(out, &format!("{error:#}")),
        }
    }

    fn protocol(&self) -> Option<&'static str> {
        Some(stream::PROTOCOL)
    }

    fn serve_stream(&self, mut stream: ExportStream, pods: &Pods) -> io::Result<()> {
        loop {
            let request = pods.block_on(stream::receive(&mut stream, MESSAGE_BYTES_MAX))?;
            let users = Users { machine: self.machine.clone(), pods: pods.clone() };
            let response = self.transfers.respond(request, Box::new(users))?;
            pods.block_on(stream::send(&mut stream, &response.parts()))?;
        }
    }
}

/// Returns the latest modification time in a volume. A move preserves those times.
pub(crate) fn last_write(volumes: &Volumes, id: &VolumeId) -> Result<jiff::Timestamp> {
    let root = volumes.path(id)?;
    let mut latest = root.symlink_metadata()?.modified()?;

    // One iterator for each level, because a container could make a queue of names arbitrarily long.
    let mut open = vec![root.read_dir()?];
    while let Some(dir) = open.last_mut() {
        let Some(entry) = dir.next().transpose()? else {
            open.pop();
            continue;
        };

        let metadata = entry.metadata()?;
        latest = latest.max(metadata.modified()?);
        if metadata.is_dir() {
            open.push(entry.path().read_dir()?);
        }
    }
    Ok(latest.try_into()?)
}
