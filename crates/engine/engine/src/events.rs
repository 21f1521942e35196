//! What has happened to containers, networks, volumes and images: a log that any process can add to and follow.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Seek as _, SeekFrom};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use coracle_host::{Context as _, info};
use coracle_json::{Value, json};
use rustix::fs::inotify;
use serde::{Deserialize, Serialize};

use crate::filter::has_label;
use crate::store::{create_private_dir, lock_dir};
use crate::{Container, Engine, Error, Result, journal};

const FILTER_KEYS: [&str; 8] = ["container", "event", "image", "label", "network", "scope", "type", "volume"];

/// One event. It is stored, so it may only gain fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// `container`, `network`, `volume` or `image`.
    pub kind: String,
    /// Docker's name, such as `start` or `health_status: healthy`.
    pub action: String,
    /// The ID of the object, or the name of a volume.
    pub id: String,
    /// For a container: its labels, `name` and `image`, and what the action adds.
    pub attributes: BTreeMap<String, String>,
    /// Nanoseconds since the epoch.
    pub time: i64,
}

impl Event {
    /// Creates an event that happens now.
    #[must_use]
    pub fn new(kind: &str, action: &str, id: &str, attributes: &[(&str, &str)]) -> Self {
        let attributes = attributes.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        Self { kind: kind.into(), action: action.into(), id: id.into(), attributes, time: info::now_nanos() }
    }

    /// Returns Docker's message.
    #[must_use]
    pub fn to_value(&self) -> Value {
        let mut value = json!({
            "Type": self.kind,
            "Action": self.action,
            "Actor": {"ID": self.id, "Attributes": self.attributes},
            "scope": "local",
            "time": self.time / 1_000_000_000,
            "timeNano": self.time,
        });
        if self.kind == "container" || self.kind == "image" {
            (value["status"], value["id"]) = (json!(self.action), json!(self.id));
        }
        if let Some(image) = self.attributes.get("image").filter(|_| self.kind == "container") {
            value["from"] = json!(image);
        }
        value
    }

    /// Fails if [`Self::matches`] does not know a filter's key.
    pub fn check_filters(filters: &[(String, String)]) -> Result<()> {
        match filters.iter().find(|(key, _)| !FILTER_KEYS.contains(&key.as_str())) {
            Some((key, _)) => Err(Error::Invalid(format!("invalid filter '{key}': use {}", FILTER_KEYS.join(", ")))),
            None => Ok(()),
        }
    }

    /// Returns whether all labels match, and one filter of each other key.
    #[must_use]
    pub fn matches(&self, filters: &[(String, String)]) -> bool {
        let any_of = |key: &str| filters.iter().any(|(other, value)| other == key && self.has(key, value));
        filters.iter().all(|(key, value)| if key == "label" { self.has(key, value) } else { any_of(key) })
    }

    fn has(&self, key: &str, value: &str) -> bool {
        let attribute = |name: &str| self.attributes.get(name).map_or("", String::as_str);
        match key {
            "type" => self.kind == value,
            "scope" => value == "local",
            "event" => self.action == value || self.action.split(':').next() == Some(value),
            "label" => has_label(&self.attributes, value),
            "image" => {
                let name = attribute(if self.kind == "image" { "name" } else { "image" });
                self.id == value
                    || name == value
                    || name.rsplit_once(':').is_some_and(|(untagged, _)| untagged == value)
            }
            kind => self.kind == kind && (self.id.starts_with(value) || attribute("name") == value),
        }
    }
}

impl Engine {
    fn events_path(&self) -> PathBuf {
        self.dir().join("events/events.log")
    }

    /// Adds an event to the log. A failure is logged, and does not fail what has already happened.
    pub fn record(&self, event: Event) {
        let line = coracle_json::to_vec(&event).map_err(Error::from);
        if let Err(error) = line.and_then(|line| journal::append(&self.events_path(), &line)) {
            self.log_error(&format!("the event {} of {} is lost: {error}", event.action, event.id));
        }
    }

    /// Records an event of a container, with its labels, name and image. Build steps have none.
    pub fn record_for(&self, container: &Container, action: &str, attributes: &[(&str, &str)]) {
        if container.record.step.is_some() {
            return;
        }
        let config = container.config();
        let own = [("name", config.name.as_str()), ("image", config.image.as_str())];
        let mut event = Event::new("container", action, container.id(), &[&own, attributes].concat());
        event.attributes = config.labels.clone().into_iter().chain(event.attributes).collect();
        self.record(event);
    }

    /// Follows the events: those that are kept from the time `since` on, in nanoseconds, or else only new ones.
    pub fn events(&self, since: Option<i64>) -> Result<EventReader> {
        let path = self.events_path();
        let dir = path.parent().unwrap_or(&path).to_owned();
        create_private_dir(&dir)?;
        let operation = || format!("watch {}", dir.display());
        let changes =
            inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK).context(operation)?;
        inotify::add_watch(&changes, &dir, inotify::WatchFlags::MODIFY).context(operation)?;
        let _lock = lock_dir(&dir)?;
        let older = since.and_then(|_| File::open(journal::previous(&path)).ok());
        let mut file = older.or_else(|| File::open(&path).ok());
        if let (Some(file), None) = (&mut file, since) {
            file.seek(SeekFrom::End(0)).context(operation)?;
        }
        Ok(EventReader { path, changes, file: file.map(BufReader::new), since: since.unwrap_or(i64::MIN) })
    }
}

/// Reads events in order. Its descriptor becomes readable when there are more after [`Self::next_event`] found none.
#[derive(Debug)]
pub struct EventReader {
    path: PathBuf,
    changes: OwnedFd,
    file: Option<BufReader<File>>,
    since: i64,
}

impl AsFd for EventReader {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.changes.as_fd()
    }
}

impl EventReader {
    /// Returns the next event, or `None` if there is none yet. It does not wait for one.
    pub fn next_event(&mut self) -> Result<Option<Event>> {
        loop {
            if let Some(event) = self.read()? {
                return Ok(Some(event));
            }
            // While no writer runs, what follows is all there is, and the next write is announced.
            let _lock = lock_dir(self.path.parent().unwrap_or(&self.path))?;
            while rustix::io::read(&self.changes, &mut [0_u8; 4096]).is_ok() {}
            if let Some(event) = self.read()? {
                return Ok(Some(event));
            }
            let own = self.file.as_ref().and_then(|file| file.get_ref().metadata().ok()).map(|it| it.ino());
            let is_own = |path: &Path| path.metadata().is_ok_and(|metadata| Some(metadata.ino()) == own);
            let previous = journal::previous(&self.path);
            let next = if is_own(&previous) || !previous.exists() { &self.path } else { &previous };
            match File::open(next) {
                Ok(file) if !is_own(&self.path) => self.file = Some(BufReader::new(file)),
                _ => return Ok(None),
            }
        }
    }

    /// Reads from the current file, and skips damaged lines.
    fn read(&mut self) -> Result<Option<Event>> {
        let Some(file) = &mut self.file else { return Ok(None) };
        let operation = || "read the events".to_owned();
        loop {
            let mut line = Vec::new();
            file.read_until(b'\n', &mut line).context(operation)?;
            if !line.ends_with(b"\n") {
                file.seek(SeekFrom::Current(-(line.len() as i64))).context(operation)?;
                return Ok(None);
            }
            if let Some(event) = coracle_json::from_slice::<Event>(&line).ok().filter(|event| event.time >= self.since)
            {
                return Ok(Some(event));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::engine;

    fn ids(reader: &mut EventReader) -> Vec<String> {
        std::iter::from_fn(|| reader.next_event().expect("an event")).map(|event| event.id).collect()
    }

    #[test]
    fn a_reader_misses_nothing_when_the_log_is_rotated() {
        let (_dir, engine) = engine();
        let large = "x".repeat(1 << 20);
        let record = |id: &str| engine.record(Event::new("volume", "create", id, &[("large", &large)]));
        let mut first = engine.events(None).expect("a reader");
        record("a");
        let mut second = engine.events(None).expect("a reader");
        assert_eq!(ids(&mut first), ["a"]);
        ["b", "c", "d", "e"].into_iter().for_each(record);
        assert_eq!([ids(&mut first), ids(&mut second)], [["b", "c", "d", "e"]; 2]);
        assert_eq!(ids(&mut engine.events(Some(0)).expect("a reader")), ["c", "d", "e"]);
    }

    #[test]
    fn filters_of_one_key_are_alternatives() {
        let attributes = [("name", "web"), ("image", "nginx:1"), ("tier", "front")];
        let event = Event::new("container", "health_status: healthy", "abc", &attributes);
        let matches = |text: &str| {
            let pairs = text.split(' ').filter_map(|filter| filter.split_once('='));
            event.matches(&pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect::<Vec<_>>())
        };
        assert!(matches("event=die event=health_status container=web image=nginx label=tier=front"));
        assert!(!matches("label=tier label=other") && !matches("network=web") && !matches("type=volume container=ab"));
    }
}
