//! The files of the history: append-only segments, of which the oldest are deleted.
//!
//! A segment is [`MAGIC`] and then records. A record is three little-endian `u32` lengths and three parts: a JSON header,
//! and the object before and after the change as the store would encrypt it. An absent object is empty.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_files::{Durability, Replace};
use coracle_json::{Value, json};
use coracle_store::Key;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{Change, HistoryConfig, MAINTENANCE_INTERVAL};

const MAGIC: &[u8] = b"coracle history 1\n";
/// The limits of age and size are divided among this many segments.
const SEGMENTS: u32 = 16;
const RESPONSE_CHANGES_MAX: usize = 100;
const RESPONSE_BYTES_MAX: usize = 16 << 20;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Header {
    pub collection: Arc<str>,
    pub name: Arc<str>,
    pub revision: u64,
    pub time: Timestamp,
    pub user: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub impersonator: Option<String>,
    pub agent: String,
    pub verb: String,
}

impl Header {
    fn key(&self) -> Key {
        Key::new(Arc::clone(&self.collection), Arc::clone(&self.name))
    }
}

pub(super) struct Log {
    config: HistoryConfig,
    /// The segment that is appended to, its start and its size. Every process starts its own, so a torn record is a last one.
    current: Option<(File, Timestamp, u64)>,
    pruned_at: Timestamp,
    /// The edition of the keys that all segments are encrypted with.
    edition: Option<u64>,
    is_failing: bool,
}

fn put(out: &mut Vec<u8>, parts: [&[u8]; 3]) {
    parts.iter().for_each(|part| out.extend(u32::try_from(part.len()).unwrap_or(u32::MAX).to_le_bytes()));
    parts.iter().for_each(|part| out.extend_from_slice(part));
}

/// Returns the whole records of a segment.
fn records(segment: &[u8]) -> impl Iterator<Item = [&[u8]; 3]> {
    let mut rest = segment.strip_prefix(MAGIC).unwrap_or_default();
    std::iter::from_fn(move || {
        let lengths = rest.split_off(..12)?.as_chunks::<4>().0;
        let mut part = |index: usize| rest.split_off(..u32::from_le_bytes(lengths[index]) as usize);
        Some([part(0)?, part(1)?, part(2)?])
    })
}

fn create(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)
}

impl Log {
    pub(super) fn new(config: HistoryConfig) -> Self {
        Self { config, current: None, pruned_at: Timestamp::UNIX_EPOCH, edition: None, is_failing: false }
    }

    pub(super) fn age_max(&self) -> Duration {
        self.config.age_max
    }

    /// Writes changes and keeps the limits. A failure is logged once, and loses these changes.
    pub(super) fn append(&mut self, changes: &[Change], now: Timestamp) {
        let result = self.reseal().and_then(|()| self.write(changes, now)).and_then(|()| self.prune(now));
        if let Err(error) = &result {
            self.current = None;
            if !self.is_failing {
                tracing::warn!(%error, dir = %self.config.dir.display(), "failed to write the history of objects");
            }
        }
        self.is_failing = result.is_err();
    }

    fn seal(&self, key: &Key, value: &[u8]) -> io::Result<Vec<u8>> {
        if value.is_empty() {
            return Ok(Vec::new());
        }
        Ok(self.config.seal.seal(key, value).map_err(io::Error::other)?.value.unwrap_or_else(|| value.to_vec()))
    }

    fn write(&mut self, changes: &[Change], now: Timestamp) -> io::Result<()> {
        let segment_bytes = self.config.bytes_max / u64::from(SEGMENTS);
        let mut batch = Vec::new();
        for (index, Change { header, before, after }) in changes.iter().enumerate() {
            let key = header.key();
            let [before, after] =
                [before, after].map(|entry| self.seal(&key, entry.as_ref().map_or(&[], |entry| &entry.value)));
            put(&mut batch, [&coracle_json::to_vec(header).map_err(io::Error::other)?, &before?, &after?]);
            if index + 1 < changes.len() && (batch.len() as u64) < segment_bytes {
                continue;
            }
            let has_room = |(_, start, size): &(File, Timestamp, u64)| {
                *size < segment_bytes && now.duration_since(*start).unsigned_abs() < self.config.age_max / SEGMENTS
            };
            let (mut file, start, size) = match self.current.take().filter(has_room) {
                Some(current) => current,
                None => (self.start_segment(header.revision, now)?, now, 0),
            };
            file.write_all(&batch)?;
            self.current = Some((file, start, size + std::mem::take(&mut batch).len() as u64));
        }
        Ok(())
    }

    fn start_segment(&mut self, revision: u64, now: Timestamp) -> io::Result<File> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.config.dir)?;
        let mut file = create(&self.config.dir.join(format!("{:020}-{revision:020}.log", now.as_microsecond())))?;
        file.write_all(MAGIC)?;
        self.pruned_at = Timestamp::UNIX_EPOCH;
        Ok(file)
    }

    /// Oldest first.
    fn segments(&self) -> io::Result<Vec<PathBuf>> {
        let mut paths = match fs::read_dir(&self.config.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?,
        };
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
        paths.sort();
        Ok(paths)
    }

    fn is_expired(&self, time: Timestamp, now: Timestamp) -> bool {
        Duration::try_from(now.duration_since(time)).is_ok_and(|age| age > self.config.age_max)
    }

    fn prune(&mut self, now: Timestamp) -> io::Result<()> {
        if now.duration_since(self.pruned_at).unsigned_abs() < MAINTENANCE_INTERVAL {
            return Ok(());
        }
        self.pruned_at = now;
        let mut bytes = 0;
        for (index, path) in self.segments()?.iter().rev().enumerate() {
            let metadata = fs::metadata(path)?;
            bytes += metadata.len();
            let written = Timestamp::try_from(metadata.modified()?).unwrap_or(now);
            if self.is_expired(written, now) || index > 0 && bytes > self.config.bytes_max {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Encrypts everything with the current keys after they have changed, as the store does, so that old ones can go.
    fn reseal(&mut self) -> io::Result<()> {
        let edition = self.config.seal.edition();
        if self.edition == Some(edition) {
            return Ok(());
        }
        self.current = None;
        for path in self.segments()? {
            let segment = fs::read(&path)?;
            let mut rewritten = MAGIC.to_vec();
            let mut is_stale = false;
            for [header, before, after] in records(&segment) {
                let Ok(key) = coracle_json::from_slice(header).map(|header: Header| header.key()) else { continue };
                let [before, after] = [before, after].map(|stored| match self.config.seal.open(&key, stored) {
                    Ok(opened) if !stored.is_empty() && opened.id != self.config.seal.current(&key.collection) => {
                        is_stale = true;
                        self.seal(&key, opened.value.as_deref().unwrap_or(stored))
                    }
                    _ => Ok(stored.to_vec()),
                });
                put(&mut rewritten, [header, &before?, &after?]);
            }
            if is_stale {
                let replace = Replace::new(&path, Durability::Whole).via(self.config.dir.join("rewriting")).mode(0o600);
                replace.write_with(|mut file| {
                    file.write_all(&rewritten)?;
                    file.set_modified(fs::metadata(&path)?.modified()?)
                })?;
            }
        }
        self.edition = Some(edition);
        Ok(())
    }

    /// Returns the latest changes of `key` after a revision, oldest first.
    pub(super) fn read(&self, key: &Key, after_revision: u64, now: Timestamp) -> io::Result<Vec<Value>> {
        // Headers start with the key, which spares parsing those of other objects.
        let prefix = json!({"collection": &*key.collection, "name": &*key.name}).to_string();
        self.read_matching(prefix.trim_end_matches('}').as_bytes(), &|header| header.revision > after_revision, now)
    }

    /// Returns the latest PVCs of a namespace whose deletion was requested after a revision, as they were before that.
    pub(super) fn deleted_claims(
        &self,
        namespace: &str,
        after_revision: u64,
        now: Timestamp,
    ) -> io::Result<Vec<Value>> {
        let prefix = json!({"collection": "persistentvolumeclaims", "name": format!("{namespace}/")}).to_string();
        let is_wanted = |header: &Header| header.revision > after_revision && header.verb.starts_with("delete");

        let changes = self.read_matching(prefix.trim_end_matches(['"', '}']).as_bytes(), &is_wanted, now)?;
        Ok(changes.iter().filter_map(|change| change.get("before").cloned()).collect())
    }

    fn read_matching(
        &self,
        prefix: &[u8],
        is_wanted: &dyn Fn(&Header) -> bool,
        now: Timestamp,
    ) -> io::Result<Vec<Value>> {
        let mut found = VecDeque::new();
        let mut bytes = 0;
        for path in self.segments()? {
            for [header, before, after] in records(&fs::read(path)?).filter(|[header, ..]| header.starts_with(prefix)) {
                let Ok(header) = coracle_json::from_slice::<Header>(header) else { continue };
                if is_wanted(&header) && !self.is_expired(header.time, now) {
                    bytes += before.len() + after.len();
                    found.push_back((header, [before.to_vec(), after.to_vec()]));
                }
                while found.len() > RESPONSE_CHANGES_MAX || bytes > RESPONSE_BYTES_MAX {
                    bytes -= found.pop_front().map_or(bytes, |(_, [before, after])| before.len() + after.len());
                }
            }
        }
        found.make_contiguous().sort_by_key(|(header, _)| (header.time, header.revision));
        Ok(found.iter().map(|(header, objects)| self.change(header, objects)).collect())
    }

    fn change(&self, header: &Header, objects: &[Vec<u8>; 2]) -> Value {
        let Header { revision, time, user, impersonator, agent, verb, .. } = header;
        let mut change = json!({"revision": revision, "time": time, "user": user, "impersonator": impersonator, "agent": agent, "verb": verb});
        for (field, stored) in ["before", "after"].into_iter().zip(objects).filter(|(_, stored)| !stored.is_empty()) {
            let opened = self.config.seal.open(&header.key(), stored);
            match opened.map_err(|error| error.0).and_then(|opened| {
                Value::read(opened.value.as_deref().unwrap_or(stored)).map_err(|error| error.to_string())
            }) {
                Ok(object) => change[field] = object,
                Err(error) => change["error"] = error.into(),
            }
        }
        change
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU8, Ordering};

    use coracle_store::{Encryptor, Entry, Opened, SealId, Sealed};

    use super::*;

    /// XORs with a key of one byte, which it stores first.
    struct Xor(AtomicU8);

    impl Encryptor for Xor {
        fn seal(&self, _: &Key, value: &[u8]) -> Result<Sealed, coracle_store::SealError> {
            let key = self.0.load(Ordering::Relaxed);
            Ok(Sealed { value: Some([0].iter().chain(value).map(|byte| byte ^ key).collect()), id: SealId(key.into()) })
        }

        fn open(&self, _: &Key, stored: &[u8]) -> Result<Opened, coracle_store::SealError> {
            let (key, rest) = stored.split_first().ok_or_else(|| coracle_store::SealError("empty".to_owned()))?;
            Ok(Opened { value: Some(rest.iter().map(|byte| byte ^ key).collect()), id: SealId((*key).into()) })
        }

        fn current(&self, _: &str) -> SealId {
            SealId(self.0.load(Ordering::Relaxed).into())
        }

        fn edition(&self) -> u64 {
            self.0.load(Ordering::Relaxed).into()
        }
    }

    fn change(name: &str, revision: u64, time: Timestamp) -> Change {
        let mut entry = Entry::default();
        entry.value = json!({"word": "hidden", "padding": "x".repeat(300)}).to_string().into();
        let user = "ann".to_owned();
        let agent = "kubectl".to_owned();
        let verb = "create".to_owned();
        let header = Header {
            collection: "secrets".into(),
            name: name.into(),
            revision,
            time,
            user,
            impersonator: None,
            agent,
            verb,
        };
        Change { header, before: None, after: Some(Arc::new(entry)) }
    }

    #[test]
    fn is_bounded_encrypted_and_survives_a_torn_write() {
        let dir = tempfile::tempdir().expect("directory");
        let seal = Arc::new(Xor(1.into()));
        let now = Timestamp::now();
        let config = HistoryConfig {
            dir: dir.path().into(),
            age_max: Duration::from_secs(3600),
            bytes_max: 32_000,
            seal: seal.clone(),
        };
        let read = |log: &Log, name: &str, after, now| log.read(&Key::new("secrets", name), after, now).expect("read");
        let stored = |log: &Log| {
            log.segments().expect("list").iter().map(|path| fs::read(path).expect("read")).collect::<Vec<_>>()
        };
        let mut log = Log::new(config.clone());
        log.append(&[change("a/old", 1, now)], now);
        log.append(&(2..200).map(|revision| change("a/busy", revision, now)).collect::<Vec<_>>(), now);
        assert!(read(&log, "a/old", 0, now).is_empty() && stored(&log).concat().len() < 36_000);
        assert!(!String::from_utf8_lossy(&stored(&log).concat()).contains("hidden"));

        log.current.take().expect("a segment").0.write_all(&[9; 20]).expect("write");
        seal.0.store(2, Ordering::Relaxed);
        let mut log = Log::new(config);
        log.append(&[change("a/busy", 200, now), change("a/busy2", 201, now)], now);
        let changes = read(&log, "a/busy", 198, now);
        assert_eq!(
            changes.iter().map(|it| (it["revision"].as_u64(), it["after"]["word"].as_str())).collect::<Vec<_>>(),
            [199, 200].map(|it| (Some(it), Some("hidden")))
        );
        assert!(
            stored(&log).iter().all(|segment| records(segment).all(|[_, _, after]| after[0] == 2)),
            "the old key is unused"
        );

        let later = now + Duration::from_secs(4000);
        assert!(read(&log, "a/busy", 0, later).is_empty());
        log.append(&[], later);
        assert!(stored(&log).is_empty());
    }
}
