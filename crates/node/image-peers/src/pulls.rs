//! Shares pulls from registries between nodes, so that each layer of an image is downloaded once.
//!
//! A node that the registry has given an image's manifest and configuration knows the image's key. With it, the node asks
//! a control plane (`GET /images/peers`) for nodes that came before it, and those for layers (`GET /images/layers`), which
//! they pass on while they are still receiving them. Whatever they do not send in time comes from the registry.
//!
//! A control plane's kubelet keeps, in memory, which nodes have asked for a key, and arranges them in a tree. A node
//! offers its layers under that key while they arrive, and waits only for nodes that asked before it, so there is no
//! cycle.

mod holdings;
mod patience;
mod reader;
mod tracker;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_client::{Api, Body, Client, ClientConfig, ListParams, full_body};
use coracle_image::{Chunks, Digest, LayerExchange, LayerState, SharedImage, SharedPull};
use coracle_tasks::{locked, warn_limited};
use coracle_well_known::names;
use futures::StreamExt as _;
use http::StatusCode;
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;
use tokio::time::timeout;

use self::holdings::{Holding, Holdings};
use self::reader::{Reader, Source};
use self::tracker::Tracker;
use crate::control_planes::{ControlPlanes, Kubelet, kubelet_of};
use crate::peer::Peer;
use crate::server::{Query, Refusal, internal, not_found};
use crate::{ANSWER_TIMEOUT, Caller, SERVER_NAME};

/// How long a node that did not respond, was slow or sent wrong content is not asked again.
const AVOID_TIME: Duration = Duration::from_secs(300);
const AVOIDED_NODES_MAX: usize = 1024;

/// This node's part in the pulls of the cluster.
pub struct Exchange {
    node_name: String,
    client: Client,
    credentials: ClientConfig,
    /// `None` on the only control plane that a cluster of `up` can have.
    control_planes: Option<Arc<ControlPlanes>>,
    /// `None` on a worker.
    tracker: Option<Mutex<Tracker>>,
    holdings: Holdings,
    /// Nodes by name, and since when.
    avoided: Mutex<BTreeMap<String, Instant>>,
}

/// The response to `GET /images/peers`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Placement {
    /// Higher for a node that asked later. A node waits only for lower tickets, so no two wait for each other.
    ticket: u64,
    /// The nodes to ask, in order.
    peers: Vec<Kubelet>,
}

impl Exchange {
    /// `client` lists Nodes. `credentials` has the cluster's CA, and the certificate to show to other kubelets.
    #[must_use]
    pub fn new(
        node_name: &str,
        client: Client,
        credentials: ClientConfig,
        control_planes: Option<Arc<ControlPlanes>>,
        is_control_plane: bool,
    ) -> Self {
        let node_name = node_name.to_owned();
        let tracker = is_control_plane.then(Mutex::default);
        let (holdings, avoided) = Default::default();
        Self { node_name, client, credentials, control_planes, tracker, holdings, avoided }
    }

    /// Responds to `GET /images/peers`.
    pub(crate) async fn serve_peers(&self, caller: &Caller, query: &Query) -> Result<Body, Refusal> {
        let node = match caller {
            Caller::Node(name) => name.as_str(),
            Caller::Administrator => query.text("node"),
        };
        let placement = self.place(&key_of(query)?, node).await.ok_or_else(not_found)?;
        coracle_json::to_vec(&placement).map(full_body).map_err(internal)
    }

    /// Responds to `GET /images/layers`: with the next bytes of a layer, or without `layer` with none.
    pub(crate) async fn serve_layer(&self, query: &Query) -> Result<Body, Refusal> {
        let holding = self.holdings.get(&key_of(query)?).ok_or_else(not_found)?;
        if query.text("layer").is_empty() {
            return Ok(full_body(""));
        }
        let layer = usize::try_from(query.number("layer")?).map_err(|_| not_found())?;
        holding.read(layer, query.number("offset")?, query.number("ticket")?).await.ok_or_else(not_found)
    }

    /// Records that `node` pulls an image. Returns `None` on a worker.
    async fn place(&self, key: &Digest, node: &str) -> Option<Placement> {
        let tracker = self.tracker.as_ref()?;
        let (ticket, names) = locked(tracker).join(key, node);
        let mut peers = Vec::new();
        for name in names {
            // The address is that of the Node, which admission has checked, and none that a request names.
            let by_name = ListParams::default().fields(&format!("metadata.name={name}"));
            let found = Api::<Node>::all(&self.client).list(&by_name).await;
            let Ok(found) = found else { continue };
            match found.items.iter().filter(|node| accepts_connections(node)).find_map(|node| kubelet_of(node, &[])) {
                Some(kubelet) => peers.push(kubelet),
                None => locked(tracker).forget(key, &name),
            }
        }
        Some(Placement { ticket, peers })
    }

    /// Asks the first control plane by name that answers, so that all nodes ask the same.
    async fn join(&self, key: &Digest) -> Placement {
        let mut trackers = match &self.control_planes {
            Some(control_planes) => control_planes.others().await,
            None => Vec::new(),
        };
        trackers.retain(|it| self.tracker.is_none() || it.name < self.node_name);
        trackers.sort_by(|one, other| one.name.cmp(&other.name));
        let path = format!("peers?key={key}&node={}", self.node_name);
        for Kubelet { name, socket } in trackers {
            // One that is avoided as a source of layers is still asked.
            let role = format!("control plane {name}");
            if self.is_avoided(&role) {
                continue;
            }
            let ask = async { self.connect(&name, socket, SERVER_NAME)?.document(&path).await };
            match timeout(ANSWER_TIMEOUT, ask).await {
                Ok(Ok(Some(placement))) => return placement,
                // It may be starting, or of an earlier release. Asking again costs no time.
                Ok(Ok(None)) => {}
                Ok(Err(error)) => tracing::debug!(%error, "failed to ask a control plane for peers"),
                Err(_) => self.avoid(&role, "it does not respond"),
            }
        }
        timeout(ANSWER_TIMEOUT, self.place(key, &self.node_name)).await.ok().flatten().unwrap_or_default()
    }

    /// Returns the peers from the first one on that has the image. All are probed at once, so that any number of silent
    /// ones costs one timeout.
    async fn sources(&self, key: &Digest, peers: Vec<Kubelet>) -> Vec<Source> {
        let usable = peers.iter().filter(|it| !self.is_avoided(&it.name));
        let mut peers: Vec<_> = usable.filter_map(|it| self.connect(&it.name, it.socket, &it.name).ok()).collect();
        let path = format!("layers?key={key}");
        let mut probes = futures::stream::FuturesOrdered::new();
        for peer in &peers {
            probes.push_back(timeout(ANSWER_TIMEOUT, peer.get(&path)));
        }
        let mut failed = 0;
        while let Some(result) = probes.next().await {
            match result {
                Ok(Ok(_)) => break,
                Ok(Err(error)) => tracing::debug!(%error, "a peer does not offer the image"),
                Err(_) => self.avoid(&peers[failed].node, "it does not respond"),
            }
            failed += 1;
        }
        drop(probes);
        peers.drain(failed..).map(Source::new).collect()
    }

    /// Nothing is sent, least of all a key, to a server that has no certificate for `server_name`.
    fn connect(&self, node: &str, socket: SocketAddr, server_name: &str) -> coracle_image::Result<Peer> {
        Peer::connect(node, socket, server_name, &self.credentials)
    }

    fn avoid(&self, node: &str, reason: &str) {
        warn_limited!(node, reason, "pulling images without this node for {AVOID_TIME:?}");
        let mut avoided = locked(&self.avoided);
        avoided.retain(|_, since| since.elapsed() < AVOID_TIME);
        if avoided.len() < AVOIDED_NODES_MAX {
            avoided.insert(node.to_owned(), Instant::now());
        }
    }

    fn is_avoided(&self, node: &str) -> bool {
        locked(&self.avoided).get(node).is_some_and(|since| since.elapsed() < AVOID_TIME)
    }
}

impl LayerExchange for Exchange {
    fn begin(self: Arc<Self>, image: SharedImage) -> Arc<dyn SharedPull> {
        let holding = self.holdings.begin(image);
        Arc::new(Pull { exchange: self, holding, reader: OnceCell::new() })
    }
}

/// A running pull of this node.
struct Pull {
    exchange: Arc<Exchange>,
    holding: Arc<Holding>,
    /// Set at the first layer that is missing, so a pull that needs none asks nobody.
    reader: OnceCell<Reader>,
}

impl Pull {
    async fn reader(&self) -> &Reader {
        let start = || async {
            let key = &self.holding.image.key;
            let Placement { ticket, peers } = self.exchange.join(key).await;
            self.holding.set_ticket(ticket);
            Reader::new(format!("layers?key={key}&ticket={ticket}"), self.exchange.sources(key, peers).await)
        };
        self.reader.get_or_init(start).await
    }
}

impl SharedPull for Pull {
    fn read(self: Arc<Self>, layer: usize, range: Range<u64>) -> Chunks {
        let next = |(pull, mut position): (Arc<Self>, reader::Position)| async move {
            let avoid = |node: &str, reason: &str| pull.exchange.avoid(node, reason);
            let chunk = pull.reader().await.next(&mut position, &avoid).await?;
            Some((Ok(chunk), (pull, position)))
        };
        futures::stream::unfold((self, reader::Position::new(layer, range)), next).boxed()
    }

    fn reject(&self) {
        for node in self.reader.get().map(Reader::reject).unwrap_or_default() {
            self.exchange.avoid(&node, "a layer that it helped to send does not match its digest");
        }
    }

    fn report(&self, layer: usize, state: LayerState) {
        self.exchange.holdings.report(&self.holding, layer, state);
    }
}

impl Drop for Pull {
    fn drop(&mut self) {
        self.exchange.holdings.end(&self.holding);
    }
}

/// Whether a node is neither behind NAT nor silent towards the control plane.
fn accepts_connections(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    node.annotation(names::BEHIND_NAT) != Some("true")
        && !conditions.any(|condition| condition.type_ == "Ready" && condition.status == "Unknown")
}

fn key_of(query: &Query) -> Result<Digest, Refusal> {
    Digest::parse(query.text("key")).map_err(|_| (StatusCode::BAD_REQUEST, "invalid key".to_owned()))
}
