//! Records how far the stops of a pod's containers have come, as empty files in the pod's directory.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;

use coracle_tasks::{locked, warn_limited};

use crate::context::blocking;

/// What has happened to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mark {
    /// It is stopped with its node or its sandbox, so the exit code 0 does not mean that its work is done.
    Interrupted,
    /// Its preStop hook has ended, or has used up the grace period.
    HookRan,
    /// It has got its stop signal.
    Signaled,
}

impl Mark {
    /// The container's ID follows it in the name of the file.
    fn prefix(self) -> &'static str {
        match self {
            Self::Interrupted => "interrupted-",
            Self::HookRan => "hook-ran-",
            Self::Signaled => "signaled-",
        }
    }
}

/// The marks of one pod. One that cannot be written, as on a full disk, lasts until this process ends.
#[derive(Debug, Default)]
pub(crate) struct Marks {
    pod_dir: PathBuf,
    /// With the IDs of their containers.
    all: Mutex<BTreeSet<(String, Mark)>>,
}

impl Marks {
    pub(crate) async fn read(pod_dir: PathBuf) -> Self {
        blocking(move || {
            let mut all = BTreeSet::new();
            for entry in std::fs::read_dir(&pod_dir).into_iter().flatten().flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                for mark in [Mark::Interrupted, Mark::HookRan, Mark::Signaled] {
                    all.extend(name.strip_prefix(mark.prefix()).map(|id| (id.to_owned(), mark)));
                }
            }
            Self { pod_dir, all: Mutex::new(all) }
        })
        .await
    }

    pub(crate) fn has(&self, mark: Mark, id: &str) -> bool {
        locked(&self.all).contains(&(id.to_owned(), mark))
    }

    /// Like [`Self::has`], and also finds a mark that another process has set since [`Self::read`].
    pub(crate) async fn find(&self, mark: Mark, id: &str) -> bool {
        let file = self.file(mark, id);
        self.has(mark, id) || blocking(move || file.exists()).await
    }

    /// Sets a mark, and logs a failure to write it.
    pub(crate) async fn set(&self, mark: Mark, id: &str) {
        if let Err(error) = self.try_set(mark, id).await {
            warn_limited!(%error, object = id, "failed to record the stop of a container");
        }
    }

    /// The file is not synced, because no container outlasts a power failure.
    pub(crate) async fn try_set(&self, mark: Mark, id: &str) -> io::Result<()> {
        locked(&self.all).insert((id.to_owned(), mark));
        let file = self.file(mark, id);
        blocking(move || std::fs::write(file, "")).await
    }

    pub(crate) async fn clear(&self, mark: Mark, id: &str) {
        locked(&self.all).remove(&(id.to_owned(), mark));
        let file = self.file(mark, id);
        // One that stays is removed with the pod.
        let _ = blocking(move || std::fs::remove_file(file)).await;
    }

    /// Clears the marks of all other containers.
    pub(crate) async fn retain(&self, ids: &[String]) {
        let stale = Vec::from_iter(locked(&self.all).iter().filter(|(id, _)| !ids.contains(id)).cloned());
        for (id, mark) in stale {
            self.clear(mark, &id).await;
        }
    }

    fn file(&self, mark: Mark, id: &str) -> PathBuf {
        self.pod_dir.join(format!("{}{id}", mark.prefix()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn marks_are_read_by_their_names_and_go_with_their_container() {
        let dir = tempfile::tempdir().expect("directory");
        for name in ["interrupted-a", "hook-ran-a", "signaled-b", "etc-hosts"] {
            std::fs::write(dir.path().join(name), "").expect("file");
        }

        let marks = Marks::read(dir.path().to_owned()).await;
        assert!(marks.has(Mark::Interrupted, "a") && marks.has(Mark::HookRan, "a") && marks.has(Mark::Signaled, "b"));
        assert!(!marks.has(Mark::Signaled, "a"));

        marks.retain(&["b".to_owned()]).await;
        assert_eq!(std::fs::read_dir(dir.path()).expect("list").count(), 2);
    }
}
