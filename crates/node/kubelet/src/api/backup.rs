//! `POST /backup` and `/upgrade`: passes a request to the route's [`Exporter`], and streams what that writes.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, ErrorKind, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api_types::Object as _;
use coracle_client::Body;
use coracle_host::cgroup::Cgroups;
use coracle_plan_pods::qos::{QosClass, qos_class};
use coracle_tasks::locked;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use super::text;
use crate::CgroupTree;
use crate::backup_hooks::{self, BackupHold, Holds};
use crate::context::Ctx;
use crate::volumes::in_use;

/// A request may carry a chunk of a volume.
const REQUEST_BYTES_MAX: usize = 3 << 20;
const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS_MAX: usize = 4;
/// Pods may be frozen meanwhile, so a client that reads nothing for this long is given up.
const STALL_TIME_MAX: Duration = Duration::from_secs(60);
/// Each has a thread. A client that gets none sends single requests.
const STREAMS_MAX: usize = 128;

/// The header of a response that names the [`Exporter::protocol`]. Proxies would remove `Upgrade`.
pub const EXPORT_UPGRADE_HEADER: &str = "coracle-upgrade";

/// Either end of a connection that was upgraded to an [`Exporter::protocol`].
pub type ExportStream = Box<dyn coracle_http::Stream>;

/// Makes an upgraded connection usable with tokio.
#[must_use]
pub fn export_stream(upgraded: Upgraded) -> ExportStream {
    Box::new(TokioIo::new(upgraded))
}

/// Reads and receives the data that a node has outside of the API.
pub trait Exporter: std::fmt::Debug + Send + Sync {
    /// Writes the response to `request`. It runs on a thread of its own. Writes fail once the client is gone or has
    /// stalled, or the kubelet stops.
    fn export(&self, request: &[u8], pods: &Pods, out: &mut dyn Write) -> io::Result<()>;

    /// Returns the protocol that a connection can be upgraded to, if there is one.
    fn protocol(&self) -> Option<&'static str> {
        None
    }

    /// Serves an upgraded connection until it ends, on a thread of its own.
    fn serve_stream(&self, _stream: ExportStream, _pods: &Pods) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }
}

/// The kubelet's pods, as an [`Exporter`] needs them.
#[derive(Clone)]
pub struct Pods(pub(crate) Ctx, pub(crate) Handle);

/// A pod that uses a PVC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimUser {
    /// `NAMESPACE/NAME`, or the UID of a pod that the kubelet has found only in the runtime.
    pub name: String,
    /// The pod's UID.
    pub uid: String,
    /// The path of the pod's cgroup, which outlasts its processes.
    pub cgroup: String,
    /// Whether it has succeeded or failed, so that no container starts again.
    pub has_finished: bool,
}

impl Pods {
    /// Returns the pods that use one of the PVCs, which are given as `NAMESPACE/NAME`.
    #[must_use]
    pub fn using(&self, claims: &[String]) -> Vec<ClaimUser> {
        let snapshots = self.0.workers.snapshots();
        let phase_of = |pod: &Pod| snapshots.get(pod.uid())?.status.as_ref()?.phase.as_deref();
        let mut pods: Vec<Arc<Pod>> = snapshots.values().filter_map(|known| known.pod.clone()).collect();
        // Just after a start, running pods are admitted but not published yet.
        pods.extend(self.0.admission.pods());
        pods.retain(|pod| claims_of(pod).any(|claim| claims.contains(&claim)));
        pods.sort_by(|one, other| one.uid().cmp(other.uid()));
        pods.dedup_by(|one, other| one.uid() == other.uid());
        let user = |pod: &Arc<Pod>| ClaimUser {
            name: format!("{}/{}", pod.namespace(), pod.name()),
            uid: pod.uid().to_owned(),
            cgroup: CgroupTree::of(&self.0.config).pod_path(qos_class(pod), pod.uid()),
            has_finished: matches!(phase_of(pod), Some("Succeeded" | "Failed")),
        };

        let mut orphans = in_use::orphans_on(&self.0, &claims.iter().map(|claim| in_use::claim_key(claim)).collect());
        orphans.retain(|uid| pods.iter().all(|pod| pod.uid() != uid));
        pods.iter().map(user).chain(orphans.into_iter().filter_map(|uid| self.orphan(uid))).collect()
    }

    /// An orphan has no spec, so its QoS class is not known.
    fn orphan(&self, uid: String) -> Option<ClaimUser> {
        let groups = Cgroups::discover().ok()?;
        let classes = [QosClass::Guaranteed, QosClass::Burstable, QosClass::BestEffort];
        let paths = classes.map(|class| CgroupTree::of(&self.0.config).pod_path(class, &uid));
        let cgroup = paths.into_iter().find(|path| groups.group(path).is_ok_and(|group| group.exists()))?;
        Some(ClaimUser { name: uid.clone(), uid, cgroup, has_finished: false })
    }

    /// Suspends the probes of a pod, so that a frozen container is not restarted.
    pub fn set_frozen(&self, uid: &str) {
        locked(&self.0.frozen).is_reported.insert(uid.to_owned(), false);
    }

    /// Makes a frozen pod unready, so that it leaves its Services.
    pub fn report_frozen(&self, uid: &str) {
        if let Some(is_reported) = locked(&self.0.frozen).is_reported.get_mut(uid) {
            *is_reported = true;
        }
        self.sync(uid);
    }

    /// Undoes [`Self::set_frozen`] and [`Self::report_frozen`].
    pub fn set_thawed(&self, uid: &str) {
        let was_reported = locked(&self.0.frozen).is_reported.remove(uid);
        if was_reported == Some(true) {
            self.sync(uid);
        }
    }

    /// Runs a pod's pre hook, and blocks until it has ended. Its post hook follows whatever happens.
    pub fn hold(&self, hold: BackupHold) -> crate::Result<()> {
        self.wait(backup_hooks::hold(&self.0, hold))
    }

    /// Keeps all holds of a backup for 20 more seconds.
    pub fn renew(&self, holder: &str) {
        backup_hooks::renew(&self.0, holder);
    }

    /// Runs a pod's post hook, and blocks until it has ended. Fails if the hook fails, or has run already.
    pub fn release(&self, holder: &str, uid: &str) -> crate::Result<()> {
        self.wait(backup_hooks::release(&self.0, holder, uid))
    }

    /// Blocks on the IO of an [`ExportStream`]. Fails when the kubelet stops.
    pub fn block_on<T>(&self, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let outcome = self.1.block_on(self.0.stop.run_until_cancelled(work));
        outcome.unwrap_or_else(|| Err(io::Error::other("the kubelet is stopping")))
    }

    fn wait(&self, work: impl Future<Output = crate::Result<()>>) -> crate::Result<()> {
        let outcome = self.1.block_on(self.0.stop.run_until_cancelled(work));
        outcome.unwrap_or_else(|| Err(crate::Error::message("the kubelet is stopping")))
    }

    fn sync(&self, uid: &str) {
        if let Some(inbox) = self.0.workers.get(uid) {
            inbox.post(|_| {});
        }
    }
}

/// The pods that a backup has frozen, or whose hooks it is running.
#[derive(Default)]
pub(crate) struct Frozen {
    /// Has the UID of each.
    is_reported: BTreeMap<String, bool>,
    pub holds: Holds,
}

impl Frozen {
    pub fn contains(&self, uid: &str) -> bool {
        self.is_reported.contains_key(uid)
    }
}

pub(crate) fn is_frozen(ctx: &Ctx, pod: &Pod) -> bool {
    locked(&ctx.frozen).contains(pod.uid())
}

pub(crate) fn is_reported_frozen(ctx: &Ctx, pod: &Pod) -> bool {
    locked(&ctx.frozen).is_reported.get(pod.uid()) == Some(&true)
}

pub(super) async fn serve(
    ctx: &Ctx,
    exporter: Option<Arc<dyn Exporter>>,
    request: Request<Incoming>,
) -> Response<Body> {
    let Some(exporter) = exporter else {
        return text(StatusCode::NOT_FOUND, "404 page not found\n");
    };
    let protocol = exporter.protocol().map(HeaderValue::from_static);
    if let Some(protocol) = &protocol
        && request.headers().get(header::UPGRADE) == Some(protocol)
    {
        return upgrade(ctx, exporter, protocol.clone(), request);
    }

    let path = request.uri().path().to_owned();
    let request = match Limited::new(request.into_body(), REQUEST_BYTES_MAX).collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) => return text(StatusCode::BAD_REQUEST, error.to_string()),
    };
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    let pods = Pods(ctx.clone(), Handle::current());
    let client = Client { sender: Some(sender), runtime: Handle::current(), stop: ctx.stop.clone() };
    let export = move || {
        let mut out = BufWriter::with_capacity(CHUNK_BYTES, client);
        if let Err(error) = exporter.export(&request, &pods, &mut out).and_then(|()| out.flush()) {
            tracing::warn!(%error, path, "a response was interrupted");
        }
    };
    if let Err(error) = coracle_tasks::spawn_request_thread("backup", export) {
        return text(StatusCode::INTERNAL_SERVER_ERROR, error.to_string());
    }
    let mut response = super::logs::streamed(receiver);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    if let Some(protocol) = protocol {
        response.headers_mut().insert(EXPORT_UPGRADE_HEADER, protocol);
    }
    response
}

fn upgrade(
    ctx: &Ctx,
    exporter: Arc<dyn Exporter>,
    protocol: HeaderValue,
    request: Request<Incoming>,
) -> Response<Body> {
    static STREAMS: Semaphore = Semaphore::const_new(STREAMS_MAX);
    let Ok(permit) = STREAMS.try_acquire() else {
        return text(StatusCode::TOO_MANY_REQUESTS, format!("the node has {STREAMS_MAX} streams already"));
    };

    let pods = Pods(ctx.clone(), Handle::current());
    let upgraded = hyper::upgrade::on(request);
    let serve = move || {
        let stream = pods.block_on(async { upgraded.await.map(export_stream).map_err(io::Error::other) });
        // The client repeats or reports a request that has failed.
        if let Err(error) = stream.and_then(|stream| exporter.serve_stream(stream, &pods)) {
            tracing::debug!(%error, "a stream has ended");
        }
        drop(permit);
    };
    if let Err(error) = coracle_tasks::spawn_request_thread("backup stream", serve) {
        return text(StatusCode::INTERNAL_SERVER_ERROR, error.to_string());
    }

    let mut response = text(StatusCode::SWITCHING_PROTOCOLS, "");
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(header::UPGRADE, protocol);
    response
}

/// Returns the PVCs of a pod as `NAMESPACE/NAME`, with those of its ephemeral volumes.
fn claims_of(pod: &Pod) -> impl Iterator<Item = String> {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter_map(|volume| {
        let named = volume.persistent_volume_claim.as_ref().map(|source| source.claim_name.clone());
        let name = named.or_else(|| volume.ephemeral.as_ref().map(|_| format!("{}-{}", pod.name(), volume.name)))?;
        Some(format!("{}/{name}", pod.namespace()))
    })
}

/// The body of the response, for a thread that blocks.
struct Client {
    /// `None` after a failure.
    sender: Option<mpsc::Sender<Bytes>>,
    runtime: Handle,
    stop: CancellationToken,
}

impl Write for Client {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let gone = || io::Error::new(ErrorKind::BrokenPipe, "the client is gone or does not read");
        let sender = self.sender.take().ok_or_else(gone)?;
        let send = sender.send_timeout(Bytes::copy_from_slice(bytes), STALL_TIME_MAX);
        self.runtime.block_on(self.stop.run_until_cancelled(send)).and_then(Result::ok).ok_or_else(gone)?;
        self.sender = Some(sender);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
