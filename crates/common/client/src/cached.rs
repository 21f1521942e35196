//! One version of an object, as the caches of a process share it.
//!
//! A decoded pod takes several times the memory of its JSON, and most pods of a large cluster are not read for hours. So
//! a cache keeps a pod's JSON, which is the server's own buffer if that is in the same process, and a decoded copy only
//! while it is being read. No field is lost, so readers cannot tell.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use coracle_api_meta::ObjectKey;
use coracle_api_types::AnyObject;
use coracle_tasks::{Task, locked};

use crate::peek::without_managed_fields;

/// With at most this many copies all are kept, so that a small cluster decodes nothing twice and needs no timer.
pub(crate) const COPIES_MIN: usize = 512;
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// How many sweeps an unread copy survives. The number grows each time that the object has to be decoded again, so that
/// what a controller reads periodically stays decoded.
const SWEEPS_KEPT: [u8; 3] = [3, 16, 64];

pub(crate) type Decoded = Arc<dyn AnyObject>;
pub(crate) type Decode = fn(&[u8]) -> coracle_json::Result<Decoded>;

/// One version of an object.
pub(crate) struct Cached {
    pub key: ObjectKey,
    pub uid: Box<str>,
    pub resource_version: Box<str>,
    form: Form,
}

enum Form {
    Decoded(Decoded),
    Encoded { json: Bytes, decode: Decode, copies: Arc<Copies>, copy: Mutex<DecodedCopy> },
}

struct DecodedCopy {
    object: Option<Decoded>,
    /// A position in [`SWEEPS_KEPT`].
    level: u8,
    sweeps_unread: u8,
}

impl Cached {
    /// Keeps the decoded object for good.
    pub(crate) fn decoded(object: Decoded) -> Arc<Self> {
        Self::new(&*object.clone(), Form::Decoded(object))
    }

    /// Keeps `json`, from which `decode` has made `object`, and that only until `copies` finds it unread.
    pub(crate) fn encoded(object: Decoded, json: Bytes, decode: Decode, copies: &Arc<Copies>) -> Arc<Self> {
        let copy = Mutex::new(DecodedCopy { object: Some(object.clone()), level: 0, sweeps_unread: 0 });
        let cached = Self::new(&*object, Form::Encoded { json, decode, copies: copies.clone(), copy });
        copies.add(&cached);
        cached
    }

    fn new(object: &dyn AnyObject, form: Form) -> Arc<Self> {
        let (namespace, name) = object.key();
        let uid = object.uid().into();
        let resource_version = object.resource_version().into();
        Arc::new(Self { key: ObjectKey::new(namespace, name), uid, resource_version, form })
    }

    /// Returns the object, decoding it if there is no copy.
    pub(crate) fn object(self: &Arc<Self>) -> Decoded {
        let (json, decode, copies, mut copy) = match &self.form {
            Form::Decoded(object) => return object.clone(),
            Form::Encoded { json, decode, copies, copy } => (json, decode, copies, locked(copy)),
        };
        copy.sweeps_unread = 0;
        if let Some(object) = &copy.object {
            return object.clone();
        }
        let object = decode(&without_managed_fields(json)).expect("the same JSON was decoded before");
        copy.object = Some(object.clone());
        copy.level += u8::from(usize::from(copy.level) + 1 < SWEEPS_KEPT.len());
        drop(copy);
        copies.add(self);
        object
    }

    /// Drops a copy that has been unread for long enough, unless a reader holds it. Returns whether there still is one.
    fn sweep(&self) -> bool {
        let Form::Encoded { copy, .. } = &self.form else { return false };
        let copy = &mut *locked(copy);
        copy.sweeps_unread = copy.sweeps_unread.saturating_add(1);
        if copy.sweeps_unread > SWEEPS_KEPT[usize::from(copy.level)] {
            copy.object.take_if(|object| Arc::strong_count(object) == 1);
        }
        copy.object.is_some()
    }
}

/// The encoded objects of a process that have a decoded copy.
#[derive(Default)]
pub(crate) struct Copies(Mutex<CopyList>);

#[derive(Default)]
struct CopyList {
    objects: Vec<Weak<Cached>>,
    is_swept: bool,
}

impl Copies {
    fn add(self: &Arc<Self>, cached: &Arc<Cached>) {
        let mut list = locked(&self.0);
        list.objects.push(Arc::downgrade(cached));
        // A reader may be outside of the runtime. The next event of a watch then starts the task.
        if list.objects.len() > COPIES_MIN && !list.is_swept && tokio::runtime::Handle::try_current().is_ok() {
            list.is_swept = true;
            drop(list);
            Task::finite("decoded objects", self.clone().sweep_while_many()).spawn();
        }
    }

    /// Frees the allocations that only the weak references of this list keep.
    pub(crate) fn forget_dropped(&self) {
        let mut list = locked(&self.0);
        list.objects.retain(|cached| cached.strong_count() > 0);
        list.objects.shrink_to_fit();
    }

    async fn sweep_while_many(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            // Readers go on adding meanwhile.
            let mut objects = std::mem::take(&mut locked(&self.0).objects);
            objects.retain(|cached| cached.strong_count() > 0);
            if objects.len() > COPIES_MIN {
                objects.retain(|cached| cached.upgrade().is_some_and(|cached| cached.sweep()));
            }
            let mut list = locked(&self.0);
            list.objects.append(&mut objects);
            if list.objects.len() <= COPIES_MIN {
                list.is_swept = false;
                return;
            }
        }
    }
}

/// Orders objects by namespace and name, so that a set of them needs no copy of either.
pub(crate) struct ByKey(pub Arc<Cached>);

impl Borrow<ObjectKey> for ByKey {
    fn borrow(&self) -> &ObjectKey {
        &self.0.key
    }
}

impl Ord for ByKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.key.cmp(&other.0.key)
    }
}

impl PartialOrd for ByKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ByKey {
    fn eq(&self, other: &Self) -> bool {
        self.0.key == other.0.key
    }
}

impl Eq for ByKey {}
