//! Allocates ID ranges for pods with `hostUsers: false`. Source: KEP-127, kubelet `userns_manager.go`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use coracle_cri::{IdMapping, UserNamespace};
use coracle_host::host_ids::{Claims, RANGE_LENGTH};
use coracle_tasks::{blocking, locked};

/// The ranges of this node's pods. After a restart they are recovered from the runtime.
pub(crate) struct UserRanges {
    /// Identifies the node in the machine's claims.
    root_dir: PathBuf,
    /// The first host ID, by the pod's UID.
    by_pod: Mutex<BTreeMap<String, u32>>,
}

impl UserRanges {
    pub(crate) fn new(root_dir: &Path) -> Self {
        Self { root_dir: root_dir.to_owned(), by_pod: Mutex::default() }
    }

    /// Returns a pod's range, allocating one if necessary, or `None` if all are taken.
    pub(crate) fn of(&self, uid: &str) -> coracle_host::Result<Option<UserNamespace>> {
        let mut first = locked(&self.by_pod).get(uid).copied();
        if first.is_none() {
            first = blocking(|| Claims::of_machine().allocate(&self.root_dir.join(uid)))?;
        }
        let Some(host_id) = first else { return Ok(None) };
        locked(&self.by_pod).insert(uid.to_owned(), host_id);

        let mapping = vec![IdMapping { host_id, container_id: 0, length: RANGE_LENGTH }];
        Ok(Some(UserNamespace { uids: mapping.clone(), gids: mapping }))
    }

    /// Records the range of a pod that is already running. The pod keeps it even if those IDs are taken.
    pub(crate) fn remember(&self, uid: &str, users: &UserNamespace) {
        let Some(mapping) = users.uids.first() else { return };
        let is_new = locked(&self.by_pod).insert(uid.to_owned(), mapping.host_id) != Some(mapping.host_id);
        if is_new && let Err(error) = Claims::of_machine().claim(mapping.host_id, &self.root_dir.join(uid)) {
            tracing::warn!(%error, object = uid, "failed to reserve the host IDs of a running pod");
        }
    }

    pub(crate) fn release(&self, uid: &str) {
        if locked(&self.by_pod).remove(uid).is_some() {
            Claims::of_machine().release(&self.root_dir.join(uid));
        }
    }
}
