//! Automatic backups of the objects, inside a control plane.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use aws_lc_rs::digest;
use coracle_bootstrap::DataDir;
use coracle_client::Client;
use coracle_json::Value;
use coracle_storage::objects::{Live, Snapshot};
use data_encoding::HEXLOWER;
use jiff::Timestamp;

use crate::contents::Setup;
use crate::location::Reserve;
use crate::report::{self, Events, LastBackup, Status};
use crate::retention::{self, Stored};
use crate::{Key, Location, S3Options, SavedStart, Summary, archive};

/// The longest wait after a start and after a failure.
const FIRST_DELAY_MAX: Duration = Duration::from_secs(300);
/// In the data directory. It holds the `--backup-to` of the cluster whose backup this one was restored from.
const SPARED_FILE: &str = "restored-settings/original-backup-to";

/// When and where a control plane writes backups.
#[derive(Debug, Clone)]
pub struct Schedule {
    /// Zero turns them off.
    pub interval: Duration,
    /// Where they go, and what encrypts them.
    pub destination: Destination,
    /// How many are kept.
    pub count_max: usize,
    /// The limit of their total size, if the user has set one.
    pub bytes_max: Option<u64>,
    /// Whether the command line names the destination. Only that says that a restored cluster replaces its original.
    pub is_destination_confirmed: bool,
}

/// The place and the key of automatic backups. Each is opened until that succeeds once, so a key file or a file of
/// credentials may be missing at the start, and may be taken away afterwards.
#[derive(Debug, Clone, Default)]
pub struct Destination {
    to: Option<PathBuf>,
    s3: S3Options,
    key_file: Option<PathBuf>,
    location: Arc<OnceLock<Location>>,
    key: Arc<OnceLock<Key>>,
}

impl Destination {
    /// Opens nothing. `to` is a directory or a prefix in S3.
    #[must_use]
    pub fn new(to: Option<PathBuf>, s3: S3Options, key_file: Option<PathBuf>) -> Self {
        Self { to, s3, key_file, ..Self::default() }
    }

    /// Returns `None` for `backups` in the data directory. Fails if the settings for S3 are incomplete or unreadable.
    pub fn location(&self) -> Result<Option<&Location>> {
        self.to.as_ref().map(|to| open_once(&self.location, || Location::parse(to, &self.s3))).transpose()
    }

    /// Returns `None` if the backups are not to be encrypted. Fails if the key file is unreadable.
    pub fn key(&self) -> Result<Option<&Key>> {
        self.key_file.as_ref().map(|file| open_once(&self.key, || Key::read(file))).transpose()
    }
}

fn open_once<T>(cell: &OnceLock<T>, open: impl FnOnce() -> Result<T>) -> Result<&T> {
    match cell.get() {
        Some(value) => Ok(value),
        None => open().map(|value| cell.get_or_init(|| value)),
    }
}

impl Default for Schedule {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(3600),
            destination: Destination::default(),
            count_max: 24,
            bytes_max: None,
            is_destination_confirmed: false,
        }
    }
}

impl Schedule {
    /// Keeps a restored cluster from writing to the place of its original's backups, until a start confirms that place.
    /// Otherwise it would add to the original's series, and delete the original's backups as they expire.
    pub fn spare(place: &str, data_dir: &DataDir) -> Result<()> {
        SavedStart::write_new(&data_dir.root().join(SPARED_FILE), place.as_bytes())
    }

    /// Returns the destination, if it is the place that [`Self::spare`] has recorded.
    fn find_spared_place(&self, data_dir: &DataDir) -> Option<String> {
        let to = self.destination.to.as_ref()?;
        let path = data_dir.root().join(SPARED_FILE);
        match std::fs::read_to_string(&path) {
            Ok(place) if Path::new(&place) != to => return None,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            // A record that cannot be read may name this place.
            Ok(_) | Err(_) => {}
        }
        if !self.is_destination_confirmed {
            return Some(to.display().to_string());
        }

        if let Err(error) = std::fs::remove_file(&path) {
            tracing::warn!(%error, path = %path.display(), "failed to record that the original's place is confirmed");
        }
        None
    }

    /// Writes backups until the future is dropped. `encryption_config` is the file of `--encryption-provider-config`.
    /// `client` records Events on the Node `node_name`.
    pub async fn run(
        self,
        data_dir: DataDir,
        store: Live,
        encryption_config: Option<PathBuf>,
        client: Client,
        node_name: String,
    ) {
        report::measure(&data_dir);
        let interval = self.interval;
        let task = Task { schedule: self, data_dir, encryption_config };
        let spared_place = if interval.is_zero() { None } else { task.schedule.find_spared_place(&task.data_dir) };
        if interval.is_zero() || spared_place.is_some() {
            Status::update(&task.data_dir, |status| {
                status.spared_place = spared_place;
                status.error = None;
                status.automatic = Default::default();
            });
            return std::future::pending().await;
        }

        let mut status = Status::read(&task.data_dir);
        if status.spared_place.take().is_some() {
            Status::update(&task.data_dir, |stored| stored.spared_place = None);
        }

        let mut events = None;
        let mut delay = interval.min(FIRST_DELAY_MAX);
        loop {
            tokio::time::sleep(delay).await;
            status.error = match task.attempt(&store, status.last.clone()).await {
                Ok((last, pruned)) => {
                    status.last = Some(last);
                    pruned.err().map(|error| format!("{error:#}"))
                }
                Err(error) => Some(format!("{error:#}")),
            };

            status.automatic.record(status.error.is_none());
            if let Some(error) = &status.error {
                let events = events.get_or_insert_with(|| Events::new(&client, &node_name));
                events.warn("BackupFailed", &status.automatic.describe(error));
                coracle_tasks::warn_limited!(%error, "an automatic backup failed");
            }
            delay = if status.error.is_some() { interval.min(FIRST_DELAY_MAX) } else { interval };
            coracle_tasks::blocking(|| {
                Status::update(&task.data_dir, |stored| *stored = Status { manual: stored.manual, ..status.clone() })
            });
        }
    }
}

#[derive(Clone)]
struct Task {
    schedule: Schedule,
    data_dir: DataDir,
    encryption_config: Option<PathBuf>,
}

impl Task {
    /// Works on a thread that the process does not wait for when it stops.
    async fn attempt(&self, store: &Live, last: Option<LastBackup>) -> Result<(LastBackup, Result<()>)> {
        let snapshot = store.snapshot().await?;
        let task = self.clone();
        let runtime = tokio::runtime::Handle::current();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        coracle_tasks::spawn_request_thread("automatic backup", move || {
            let _context = runtime.enter();
            // The process may be stopping.
            let _ = sender.send(task.update(&snapshot, last));
        })?;
        receiver.await.context("its thread failed")?
    }

    /// Writes a backup unless `last` is there and current. Returns the newest, and whether removing old ones worked.
    fn update(&self, snapshot: &Snapshot, last: Option<LastBackup>) -> Result<(LastBackup, Result<()>)> {
        let setup = Setup::read(&self.data_dir)?;
        crate::keys::check(&setup)?;
        let dir = self
            .schedule
            .destination
            .location()?
            .cloned()
            .unwrap_or_else(|| Location::on_disk(self.data_dir.backups()));
        dir.create_dir().with_context(|| format!("create {dir}"))?;
        let cluster = hash([b"backups of ", setup.cluster_key()?.trim().as_bytes()]);
        let series = format!("{}-{}", setup.settings.node_name, &cluster[..8]);
        let files = dir.list(&series).with_context(|| format!("list {dir}"))?;
        let mut stored = retention::by_series(files).remove(&series).unwrap_or_default();
        let fingerprint = self.fingerprint(&setup, snapshot)?;
        let newest = stored.last().cloned();
        let is_current = |last: &LastBackup| {
            let is_last = |it: &Stored| dir.join(&it.name).to_string() == last.location && it.bytes == last.bytes;
            last.fingerprint == fingerprint && newest.as_ref().is_some_and(is_last)
        };
        let last = match last.filter(is_current) {
            Some(last) => last,
            None => {
                let created = Timestamp::now();
                let number = newest.map_or(1, |newest| newest.number + 1);
                let name = retention::name(&series, number, created);
                let target = dir.join(&name);
                let bytes =
                    self.write(&setup, snapshot, created, &target).with_context(|| format!("write to {dir}"))?;
                stored.push(Stored { number, name, bytes });
                LastBackup { location: target.to_string(), created, bytes, fingerprint }
            }
        };
        let mut expired = retention::expired(&stored, self.schedule.count_max, self.schedule.bytes_max).iter();
        Ok((
            last,
            expired.try_for_each(|old| dir.join(&old.name).remove().with_context(|| format!("remove {}", old.name))),
        ))
    }

    fn write(&self, setup: &Setup, snapshot: &Snapshot, created: Timestamp, target: &Location) -> Result<u64> {
        let key = self.schedule.destination.key()?;
        let mut draft = target.create(Reserve::Everywhere)?;
        let mut limited = Limited { out: &mut draft, left: self.schedule.bytes_max.unwrap_or(u64::MAX) };
        let mut out = archive::Writer::new(&mut limited, key, crate::envelope::OBJECTS_ONLY_VERSION)?;
        setup.write(snapshot, created, &mut out)?;
        out.finish(archive::Gaps::default())?;
        draft.finish(&mut |input, _| Summary::read(input, key, &mut drop).map(drop))
    }

    /// A change of either key counts too, because the old one may soon be gone.
    fn fingerprint(&self, setup: &Setup, snapshot: &Snapshot) -> Result<String> {
        let read = |path: &PathBuf| std::fs::read(path).with_context(|| format!("read {}", path.display()));
        let at_rest = self.encryption_config.as_ref().map(read).transpose()?.unwrap_or_default();
        let settings = coracle_json::to_vec(&(&setup.settings, &setup.start))?;
        let objects = hash_objects(&mut snapshot.versions());
        let key = self.schedule.destination.key()?.map(Key::passphrase).unwrap_or_default();
        let files = setup.files.iter().flat_map(|file| [file.name.as_bytes(), &file.content[..]]);
        Ok(hash([&settings[..], objects.as_bytes(), &at_rest[..], key].into_iter().chain(files)))
    }
}

fn hash<T: AsRef<[u8]>>(parts: impl IntoIterator<Item = T>) -> String {
    let mut context = digest::Context::new(&digest::SHA256);
    for part in parts {
        context.update(&(part.as_ref().len() as u64).to_le_bytes());
        context.update(part.as_ref());
    }
    HEXLOWER.encode(context.finish().as_ref())
}

/// Hashes what matters of the objects: no Leases, and no heartbeats of Nodes.
fn hash_objects(objects: &mut dyn Iterator<Item = (&str, &str, u64, &[u8])>) -> String {
    let mut nodes = Vec::new();
    let others = hash(objects.filter_map(|(collection, name, revision, value)| match collection {
        "coordination.k8s.io/leases" => None,
        "nodes" => {
            nodes.push(hash([without_heartbeats(value)]));
            None
        }
        _ => Some(format!("{collection} {name} {revision}")),
    }));
    // The objects come in the order of their last change, which heartbeats shuffle.
    nodes.sort();
    hash(nodes.into_iter().chain([others]))
}

fn without_heartbeats(node: &[u8]) -> String {
    let node: Value = coracle_json::from_slice(node).unwrap_or_default();
    let meta = &node["metadata"];
    format!("{} {} {} {} {}", meta["name"], meta["uid"], meta["labels"], meta["annotations"], node["spec"])
}

struct Limited<'a> {
    out: &'a mut dyn Write,
    left: u64,
}

impl Write for Limited<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let left = self.left.checked_sub(bytes.len() as u64);
        self.left = left.ok_or_else(|| io::Error::other("one backup alone is larger than --backup-max-size"))?;
        self.out.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_and_heartbeats_are_no_change() {
        let node = |name: &str, spec: &str, beat: u32| {
            let status = format!(r#"{{"conditions":[{{"lastHeartbeatTime":"{beat}"}}]}}"#);
            format!(r#"{{"metadata":{{"name":"{name}","resourceVersion":"{beat}"}},"spec":{spec},"status":{status}}}"#)
        };
        let of = |objects: &[(&str, u64, &str)]| {
            hash_objects(&mut objects.iter().map(|(collection, at, value)| (*collection, "x", *at, value.as_bytes())))
        };
        let a = node("a", "{}", 1);
        let b = node("b", "{}", 2);
        let lease = "coordination.k8s.io/leases";
        let before = of(&[("nodes", 1, &a), ("nodes", 2, &b), ("pods", 3, ""), (lease, 4, "")]);
        assert_eq!(before, of(&[("nodes", 2, &b), ("pods", 3, ""), (lease, 5, ""), ("nodes", 6, &node("a", "{}", 6))]));
        assert_ne!(before, of(&[("nodes", 1, &a), ("nodes", 2, &b), ("pods", 5, "")]));
        assert_ne!(before, of(&[("nodes", 1, &a), ("nodes", 2, &b)]));
        assert_ne!(
            before,
            of(&[("nodes", 2, &b), ("pods", 3, ""), ("nodes", 6, &node("a", r#"{"unschedulable":true}"#, 6))])
        );
    }
}
