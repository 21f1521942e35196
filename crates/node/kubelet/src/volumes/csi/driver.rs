//! The registered CSI drivers, and calls to them.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use coracle_client::{Api, Informer, ListParams};
use coracle_grpc::Message;
use coracle_plugins::csi::{self, Capabilities, NodeInfo};
use coracle_plugins::{Code, Handler, Plugin, Refused, describe};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::node_info;
use crate::context::{Context, Ctx};
use crate::metrics::CSI_OPERATIONS;
use crate::{Error, Result};

/// Source: `csiTimeout`.
const CALL_WAIT_MAX: Duration = Duration::from_secs(120);
const SYNC_WAIT_MAX: Duration = Duration::from_secs(10);
/// The longest message of a driver that is passed on in events.
const MESSAGE_CHARS_MAX: usize = 700;
const NAME_BYTES_MAX: usize = 63;

#[derive(Default)]
pub(super) struct Drivers {
    /// Oldest first. A driver is there twice during a rolling update.
    registered: watch::Sender<Vec<Arc<Driver>>>,
    /// Started when the first driver or volume appears.
    objects: OnceLock<Informer<CSIDriver>>,
}

impl Drivers {
    pub(super) fn get(&self, name: &str) -> Result<Arc<Driver>> {
        let newest = self.registered.borrow().iter().rfind(|driver| driver.name == name).cloned();
        newest.ok_or_else(|| {
            Error::message(format!("driver name {name} not found in the list of registered CSI drivers"))
        })
    }

    /// Signals whenever a driver comes or goes.
    pub(super) fn changes(&self) -> watch::Receiver<Vec<Arc<Driver>>> {
        self.registered.subscribe()
    }
}

/// Returns the spec of a driver's CSIDriver object, if it has one.
pub(super) async fn spec(ctx: &Context, name: &str) -> Result<Option<CSIDriverSpec>> {
    let synced = tokio::time::timeout(SYNC_WAIT_MAX, objects(ctx).wait_synced()).await;
    synced.map_err(|_| Error::message(format!("failed to get CSIDriver {name}: the cache is not synced")))?;
    Ok(objects(ctx).get("", name).map(|object| object.spec.clone()))
}

fn objects(ctx: &Context) -> &Informer<CSIDriver> {
    let start = || Informer::start(Api::all(&ctx.client), ListParams::default(), ctx.stop.clone());
    ctx.csi.drivers.objects.get_or_init(start)
}

/// One instance of a driver.
pub(super) struct Driver {
    pub(super) name: String,
    pub(super) capabilities: Vec<i32>,
    endpoint: PathBuf,
    socket: PathBuf,
    /// Where the driver sees the kubelet's root.
    root: PathBuf,
    deregistered: CancellationToken,
}

/// A call that failed. The message names the driver.
#[derive(Debug)]
pub(super) struct CallError {
    pub(super) code: Code,
    pub(super) message: String,
    /// The driver answered and is no longer working on the call. Source: `isFinalError`.
    pub(super) is_final: bool,
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        Self::Message(error.message)
    }
}

impl Driver {
    /// Returns the argument for a path that is relative to the kubelet's root.
    pub(super) fn path(&self, relative: &Path) -> String {
        self.root.join(relative).to_string_lossy().into_owned()
    }

    pub(super) fn has(&self, capability: i32) -> bool {
        self.capabilities.contains(&capability)
    }

    pub(super) async fn call<Q, R>(
        &self,
        ctx: &Context,
        method: &'static str,
        request: Q,
    ) -> std::result::Result<R, CallError>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let started = Instant::now();
        let result = coracle_plugins::call(&self.endpoint, method, request, CALL_WAIT_MAX).await;
        let code = result.as_ref().err().map_or(Code::Ok, coracle_plugins::Status::code);
        let code_name = if code == Code::Ok { "OK".to_owned() } else { format!("{code:?}") };
        let labels = [("driver_name", self.name.as_str()), ("grpc_status_code", &code_name), ("method_name", method)];
        ctx.metrics.observe(CSI_OPERATIONS, &labels, started.elapsed());
        result.map_err(|status| {
            let description: String = describe(&status).chars().take(MESSAGE_CHARS_MAX).collect();
            let method = method.rsplit('/').next().unwrap_or_default();
            let message =
                format!("CSI driver {}: {method}: rpc error: code = {code_name} desc = {description}", self.name);
            let pending =
                [Code::Cancelled, Code::DeadlineExceeded, Code::Unavailable, Code::ResourceExhausted, Code::Aborted];
            // tonic gives a broken connection or an undecodable response one of the final codes.
            let is_local = std::error::Error::source(&status).is_some() || description.starts_with("failed to decode");
            CallError { code, message, is_final: !pending.contains(&code) && !is_local }
        })
    }

    /// Asks the driver about the node, and publishes the answer in the Node and the CSINode.
    pub(super) async fn publish_node_info(&self, ctx: &Context) -> Result<()> {
        let info: NodeInfo = self.call(ctx, csi::GET_INFO, ()).await?;
        if info.node_id.is_empty() {
            return Err(Error::message("error adding CSI driver node info: driverNodeID must not be empty"));
        }
        node_info::set_driver(ctx, &self.name, Some(&info)).await
    }
}

/// Takes the plugins of type `CSIPlugin`.
pub(crate) struct Registrar(pub(crate) Ctx);

#[async_trait]
impl Handler for Registrar {
    async fn register(&self, plugin: &Plugin) -> std::result::Result<(), Refused> {
        let ctx = &self.0;
        check(plugin).map_err(Refused)?;
        let mut driver = Driver {
            name: plugin.name.clone(),
            capabilities: Vec::new(),
            endpoint: ctx.config.host_path(&plugin.endpoint),
            socket: plugin.socket.clone(),
            root: ctx.config.root_seen_from(&plugin.endpoint),
            deregistered: ctx.stop.child_token(),
        };
        let found: Capabilities =
            driver.call(ctx, csi::GET_CAPABILITIES, ()).await.map_err(|error| Refused(error.message))?;
        driver.capabilities = found.capabilities.iter().filter_map(|entry| Some(entry.rpc?.value)).collect();
        driver.publish_node_info(ctx).await.map_err(|error| Refused(error.to_string()))?;
        let driver = Arc::new(driver);
        coracle_tasks::Task::finite(
            "CSI volume limit",
            driver.deregistered.clone().run_until_cancelled_owned(refresh_limit(ctx.clone(), driver.clone())),
        )
        .spawn();
        ctx.csi.drivers.registered.send_modify(|drivers| drivers.push(driver));
        Ok(())
    }

    async fn deregister(&self, plugin: &Plugin) {
        let drivers = &self.0.csi.drivers;
        drivers.registered.send_modify(|all| {
            all.extract_if(.., |driver| driver.socket == plugin.socket).for_each(|driver| driver.deregistered.cancel());
        });
        if drivers.get(&plugin.name).is_err()
            && let Err(error) = node_info::set_driver(&self.0, &plugin.name, None).await
        {
            tracing::warn!(%error, driver = plugin.name, "failed to remove a CSI driver from the CSINode");
        }
    }
}

fn check(plugin: &Plugin) -> std::result::Result<(), String> {
    let name = plugin.name.to_ascii_lowercase();
    if name.len() > NAME_BYTES_MAX || !coracle_api_meta::names::is_dns1123_subdomain(&name).is_empty() {
        return Err("the name of a CSI driver must be a DNS subdomain of at most 63 characters".to_owned());
    }
    if !plugin.versions.iter().any(|version| version.trim_start_matches('v').starts_with("1.")) {
        return Err(format!("none of the CSI versions {:?} is supported; 1.x is", plugin.versions));
    }
    Ok(())
}

/// Source: `CSIDriverSpec.nodeAllocatableUpdatePeriodSeconds`.
async fn refresh_limit(ctx: Ctx, driver: Arc<Driver>) {
    let mut changes = objects(&ctx).subscribe();
    loop {
        let object = objects(&ctx).get("", &driver.name);
        let period = object.and_then(|object| u64::try_from(object.spec.node_allocatable_update_period_seconds?).ok());
        let due = tokio::time::sleep(Duration::from_secs(period.unwrap_or_default()));
        tokio::select! {
            _ = changes.next() => {}
            () = due, if period.is_some_and(|seconds| seconds > 0) => {
                if let Err(error) = driver.publish_node_info(&ctx).await {
                    tracing::warn!(%error, driver = driver.name, "failed to update the volume limit");
                }
            }
        }
    }
}
