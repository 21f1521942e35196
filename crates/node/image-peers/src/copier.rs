//! Brings images to this node: from the control planes for a pod, and from any node for an administrator.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use coracle_client::{Client, ClientConfig};
use coracle_image::{Digest, Error, ImageRecord, ImageStore, Platform, PullOptions, Reference, Result, Wanted};
use coracle_tasks::{blocking, locked, warn_limited};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::choice::{Offer, Present, choose};
use crate::control_planes::{ControlPlanes, Kubelet, REFRESH_INTERVAL};
use crate::peer::Peer;
use crate::{ANSWER_TIMEOUT, SERVER_NAME};

const COPIES_MAX: usize = 4;

/// Asks the control planes for the images of this node's pods.
pub struct Copier {
    images: ImageStore,
    control_planes: Arc<ControlPlanes>,
    credentials: ClientConfig,
    /// The control planes that did not answer in time, and when. For a while they do not delay present images.
    silent: Mutex<BTreeMap<String, Instant>>,
    copies: Semaphore,
}

impl Copier {
    /// `credentials` has the cluster's CA, and the certificate to show to other kubelets.
    #[must_use]
    pub fn new(images: ImageStore, control_planes: Arc<ControlPlanes>, credentials: ClientConfig) -> Self {
        Self { images, control_planes, credentials, silent: Mutex::default(), copies: Semaphore::new(COPIES_MAX) }
    }

    /// Makes `name` mean what it does on the control planes, and returns that image's ID. Returns `None` if they have
    /// nothing for the pod, which is `NAMESPACE/NAME`, or do not answer. `on_copy` gets the node that a copy is from.
    pub async fn update(&self, name: &str, pod: &str, on_copy: &(dyn Fn(&str) + Sync)) -> Result<Option<Digest>> {
        let (Ok(reference), control_planes) = (Reference::parse(name), self.control_planes.others().await) else {
            return Ok(None);
        };
        if control_planes.is_empty() {
            return Ok(None);
        }
        let present = blocking(|| {
            let image = self.images.find(name)?;
            Some(Present { offer: Offer::of(&self.images, &image).ok()?, is_own: image.pinned && !image.copied })
        });
        let asked: Vec<_> = control_planes.iter().map(|asked| self.ask(asked, name, pod, present.is_some())).collect();
        let answers = futures::future::join_all(asked).await;
        let all_answered = answers.iter().all(Option::is_some);
        let (peers, offers): (Vec<_>, Vec<_>) = answers.into_iter().flatten().flatten().unzip();
        let Some(index) = choose(present.as_ref(), &offers, &Platform::native().architecture, all_answered) else {
            return Ok(None);
        };
        let peer = &peers[index];
        let offer = &offers[index];
        // A tag beside a digest was not resolved, so it may stand for another image.
        let reference = Reference { tag: reference.tag.filter(|_| reference.digest.is_none()), ..reference };
        let names = if name == offer.id.as_str() { Vec::new() } else { vec![reference] };
        if present.is_some_and(|present| present.offer.id == offer.id)
            || self.images.name_if_present(&offer.id, &names).await?.is_some()
        {
            return Ok(Some(offer.id.clone()));
        }
        on_copy(&peer.node);
        let _permit = self.copies.acquire().await;
        let wanted = Wanted { manifest: &offer.manifest, names: &names, downloads_all: false };
        let id = self.images.copy_from(peer, wanted, &PullOptions::default()).await?.id;
        blocking(|| self.images.mark_copied(&id))?;
        Ok(Some(id))
    }

    /// Returns `None` without an answer, and `Some(None)` if the control plane has no such image.
    async fn ask(&self, asked: &Kubelet, name: &str, pod: &str, is_present: bool) -> Option<Option<(Peer, Offer)>> {
        locked(&self.silent).retain(|_, since| since.elapsed() < REFRESH_INTERVAL);
        if is_present && locked(&self.silent).contains_key(&asked.name) {
            return None;
        }
        let mut advice = "it must run this release, and admit nodes to";
        let error = match Peer::connect(&asked.name, asked.socket, SERVER_NAME, &self.credentials) {
            Ok(peer) => {
                let peer = peer.with_image(name, pod);
                let answer = timeout(ANSWER_TIMEOUT, peer.offer()).await;
                match answer {
                    Ok(Ok(offer)) => {
                        locked(&self.silent).remove(&asked.name);
                        return Some(offer.map(|offer| (peer, offer)));
                    }
                    Ok(Err(error)) => error.to_string(),
                    Err(_) => {
                        locked(&self.silent).insert(asked.name.clone(), Instant::now());
                        advice = "it may be down or busy, or a firewall may drop the packets to";
                        format!("no response within {ANSWER_TIMEOUT:?}")
                    }
                }
            }
            Err(error) => error.to_string(),
        };
        warn_limited!(
            error,
            node = asked.name,
            "failed to ask a control plane for its images: {advice} {}",
            asked.socket
        );
        None
    }
}

/// Copies an image that a command has put on `node` through the API server, tags it and pins it.
///
/// That node chooses the content, unless `id` is given. It must send every blob, so it can name none that it lacks.
pub async fn copy_from_node(
    images: &ImageStore,
    admin: Client,
    node: &str,
    (name, id): (&Reference, Option<&str>),
    options: PullOptions,
) -> Result<ImageRecord> {
    if node.is_empty() || !node.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte)) {
        return Err(Error::InvalidReference(format!("invalid node name {node:?}")));
    }
    admin.get(&format!("/api/v1/nodes/{node}")).await.map_err(|error| Error::Registry(error.with_causes()))?;
    let peer = Peer::new(node, admin, format!("/api/v1/nodes/{node}/proxy")).with_image(&name.to_string(), "");
    let offer = peer.offer().await?.ok_or_else(|| {
        let name = name.familiar();
        Error::NotFound(format!("node {node} has no image {name} that was built or loaded there"))
    })?;
    let check = |found: &Digest| match id.map(|id| id.trim_start_matches("sha256:")) {
        Some(id) if !found.hex().starts_with(id) => {
            Err(Error::Corrupt(format!("node {node} has the image {found}, not {id}")))
        }
        _ => Ok(()),
    };
    check(&offer.id)?;
    let wanted = Wanted { manifest: &offer.manifest, names: &[], downloads_all: true };
    let image = images.copy_from(&peer, wanted, &PullOptions { keep: true, ..options }).await?;
    check(&image.id)?;
    blocking(|| images.tag(image.id.as_str(), &name.to_string()))?;
    Ok(image)
}
