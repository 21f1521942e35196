//! The layers that this node offers to others, by the key of their image.
//!
//! A layer is offered only if it was downloaded for the image's repository. That the store has a blob is not enough:
//! anybody can write a manifest that names its digest.

use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use coracle_client::{Body, BoxError};
use coracle_image::{Digest, LayerState, SharedImage};
use coracle_tasks::{blocking, locked};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use tokio::sync::watch;

const IMAGES_MAX: usize = 256;
const CHUNK_BYTES: u64 = 256 << 10;
/// Each request has a connection of its own, so it waits a little for this many bytes.
const BATCH_BYTES: u64 = 16 << 20;
const BATCH_WAIT_MAX: Duration = Duration::from_secs(1);

/// The images that this process has pulled or is pulling, the latest last.
#[derive(Default)]
pub(super) struct Holdings(Mutex<VecDeque<Arc<Holding>>>);

/// What this node has of one image.
pub(super) struct Holding {
    pub image: SharedImage,
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    /// `None` for a layer that a pull has yet to begin.
    layers: Vec<Option<LayerState>>,
    /// The number of running pulls. Pods with different credentials each have their own.
    pulls: usize,
    /// The highest ticket of the running pulls, or 0.
    ticket: u64,
}

impl Holdings {
    pub fn get(&self, key: &Digest) -> Option<Arc<Holding>> {
        // Hashed again, so that the time of the comparison tells nothing about a key.
        let hash = |key: &Digest| Digest::of(key.as_str().as_bytes());
        let wanted = hash(key);
        locked(&self.0).iter().rev().find(|holding| hash(&holding.image.key) == wanted).cloned()
    }

    /// Records the start of a pull. The caller must then call [`Self::end`].
    pub fn begin(&self, image: SharedImage) -> Arc<Holding> {
        self.forget_removed();
        let mut all = locked(&self.0);
        let known = all.iter().position(|holding| holding.image.key == image.key).and_then(|at| all.remove(at));
        let holding = known.unwrap_or_else(|| Arc::new(Holding { image, state: watch::Sender::default() }));
        holding.state.send_modify(|state| {
            if state.pulls == 0 {
                let layers = holding.image.layers.iter().enumerate();
                let kept = layers.map(|(index, path)| state.is_stored(index) && path.exists());
                state.layers = kept.map(|is_kept| is_kept.then_some(LayerState::Stored)).collect();
            }
            state.pulls += 1;
        });
        if all.len() == IMAGES_MAX {
            all.pop_front();
        }
        all.push_back(holding.clone());
        holding
    }

    /// Forgets the images whose layers garbage collection has removed. The disk is asked without the lock.
    fn forget_removed(&self) {
        let mut removed = Vec::from(locked(&self.0).clone());
        removed.retain(|holding| !holding.has_stored_layer());
        let is_removed = |holding: &Arc<Holding>| removed.iter().any(|other| Arc::ptr_eq(holding, other));
        locked(&self.0).retain(|holding| holding.state.borrow().pulls > 0 || !is_removed(holding));
    }

    pub fn report(&self, holding: &Holding, layer: usize, new: LayerState) {
        let new = match new {
            LayerState::Skipped if self.has_from_repository(&holding.image, layer) => LayerState::Stored,
            new => new,
        };
        holding.state.send_modify(|state| {
            // Another pull of this image may be downloading what this one skips.
            let is_replaced = |old: &&mut Option<LayerState>| old.is_none() || !matches!(new, LayerState::Skipped);
            if let Some(old) = state.layers.get_mut(layer).filter(is_replaced) {
                *old = Some(new);
            }
        });
    }

    /// Records the end of a pull, and closes the files of one that has failed.
    pub fn end(&self, holding: &Holding) {
        holding.state.send_modify(|state| {
            state.pulls -= 1;
            if state.pulls == 0 {
                state.ticket = 0;
                for layer in state.layers.iter_mut().filter(|layer| !matches!(layer, Some(LayerState::Stored))) {
                    *layer = Some(LayerState::Skipped);
                }
            }
        });
    }

    /// Whether a layer was downloaded for any image of the same repository, such as an earlier version.
    fn has_from_repository(&self, image: &SharedImage, layer: usize) -> bool {
        let has = |other: &Arc<Holding>| {
            let at = other.image.layers.iter().position(|path| Some(path) == image.layers.get(layer));
            at.is_some_and(|at| other.state.borrow().is_stored(at))
        };
        locked(&self.0).iter().filter(|other| other.image.repository == image.repository).any(has)
    }
}

impl State {
    fn is_stored(&self, layer: usize) -> bool {
        matches!(self.layers.get(layer), Some(Some(LayerState::Stored)))
    }

    /// Whether more of a layer is to come before it is worth a response.
    fn is_filling(&self, layer: usize, offset: u64) -> bool {
        match self.layers.get(layer) {
            Some(None) => true,
            Some(Some(LayerState::Arriving { length, size, .. })) => {
                length < size && length.saturating_sub(offset) < BATCH_BYTES
            }
            _ => false,
        }
    }
}

impl Holding {
    fn has_stored_layer(&self) -> bool {
        let is_stored = |layer| self.state.borrow().is_stored(layer);
        self.image.layers.iter().enumerate().any(|(layer, path)| is_stored(layer) && path.exists())
    }

    pub fn set_ticket(&self, ticket: u64) {
        self.state.send_modify(|state| state.ticket = state.ticket.max(ticket));
    }

    /// Returns what there is of a layer from `offset` on, which is empty if the caller is to ask again. Returns `None` if
    /// nothing will come, or if this node may be waiting for the caller.
    pub async fn read(&self, layer: usize, offset: u64, ticket: u64) -> Option<Body> {
        let mut changes = self.state.subscribe();
        let is_ready = |state: &State| state.ticket >= ticket || !state.is_filling(layer, offset);
        // After the timeout, the caller gets what there is.
        _ = tokio::time::timeout(BATCH_WAIT_MAX, changes.wait_for(is_ready)).await;
        let (found, may_wait) = {
            let state = self.state.borrow();
            (state.layers.get(layer)?.clone(), state.ticket < ticket && state.is_filling(layer, offset))
        };
        let (file, end) = match found {
            Some(LayerState::Arriving { file, length, .. }) if length > offset => (file, length),
            Some(LayerState::Stored) => {
                // Garbage collection may have removed it.
                let path = self.image.layers.get(layer)?;
                let file = blocking(|| File::open(path)).ok()?;
                let end = file.metadata().ok().map(|it| it.len()).filter(|end| *end > offset)?;
                (Arc::new(file), end)
            }
            _ => return may_wait.then(|| coracle_client::full_body("")),
        };
        let next = move |offset: u64| {
            let file = file.clone();
            async move {
                if offset == end {
                    return Ok::<_, BoxError>(None);
                }
                let count = CHUNK_BYTES.min(end - offset);
                let mut chunk = vec![0; count as usize];
                let read =
                    coracle_tasks::spawn_blocking(move || file.read_exact_at(&mut chunk, offset).map(|()| chunk));
                Ok(Some((Frame::data(Bytes::from(read.await??)), offset + count)))
            }
        };
        Some(StreamBody::new(futures::stream::try_unfold(offset, next)).boxed_unsync())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Any file serves as a layer.
    const BLOB: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");

    fn image(repository: &str, tag: &str) -> SharedImage {
        let key = Digest::of(format!("{repository}:{tag}").as_bytes());
        SharedImage { key, repository: repository.to_owned(), layers: vec![BLOB.into()] }
    }

    async fn read(holding: &Holding, offset: u64, ticket: u64) -> Option<Bytes> {
        Some(holding.read(0, offset, ticket).await?.collect().await.unwrap().to_bytes())
    }

    #[tokio::test]
    async fn a_layer_is_offered_only_under_the_repository_that_it_came_from() {
        let holdings = Holdings::default();
        let mut offered = Vec::new();
        for (image, state) in [
            (image("r/private", "1"), LayerState::Stored),
            (image("r/private", "2"), LayerState::Skipped),
            (image("r/tenant", "1"), LayerState::Skipped),
            (image("r/tenant", "2"), LayerState::Skipped),
        ] {
            let holding = holdings.begin(image.clone());
            holdings.report(&holding, 0, state);
            holdings.end(&holding);
            offered.push(read(&holdings.get(&image.key).unwrap(), 0, 1).await.is_some());
        }
        assert_eq!(offered, [true, true, false, false]);
        assert!(holdings.get(&Digest::of(b"")).is_none());
    }

    #[test]
    fn an_image_is_forgotten_once_its_layers_and_its_pulls_are_gone() {
        let holdings = Holdings::default();
        let removed = |name| SharedImage { layers: vec![format!("{BLOB}.removed").into()], ..image(name, "1") };
        let images = [(image("r/kept", "1"), true), (removed("r/gone"), true), (removed("r/pulling"), false)];
        for (image, has_ended) in &images {
            let holding = holdings.begin(image.clone());
            holdings.report(&holding, 0, LayerState::Stored);
            if *has_ended {
                holdings.end(&holding);
            }
        }
        holdings.begin(image("r/next", "1"));
        assert_eq!(images.map(|(image, _)| holdings.get(&image.key).is_some()), [true, false, true]);
    }

    #[tokio::test]
    async fn a_download_is_passed_on_and_only_later_nodes_wait_for_it() {
        let holdings = Holdings::default();
        let holding = holdings.begin(image("r/a", "1"));
        holding.set_ticket(5);
        let file = Arc::new(File::open(BLOB).unwrap());
        holdings.report(&holding, 0, LayerState::Arriving { file: file.clone(), length: 8, size: 100 });
        holdings.report(&holding, 0, LayerState::Skipped);
        assert_eq!(read(&holding, 1, 4).await.unwrap(), "package");
        assert_eq!([read(&holding, 8, 4).await, read(&holding, 8, 6).await], [None, Some(Bytes::new())]);
        assert!(holding.read(1, 0, 6).await.is_none());
        holdings.end(&holding);
        assert_eq!((read(&holding, 0, 6).await, Arc::strong_count(&file)), (None, 1));
    }
}
