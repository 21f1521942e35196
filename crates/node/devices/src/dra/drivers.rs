//! The registered DRA drivers: their connections, the health of their devices, and the slices that they leave behind.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use coracle_client::{Api, DeleteParams, ListParams};
use coracle_plugins::dra::{Device, HealthList, VERSIONS, Version, WATCH_HEALTH};
use coracle_plugins::{Connection, Handler, Plugin, Refused, Status, call_stream, connect};
use coracle_tasks::{locked, warn_limited};
use k8s_openapi::api::resource::v1::ResourceSlice;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::DraManager;

/// How long a driver may be gone, as during an update, before its slices are deleted. Source: `defaultWipingDelay`.
const ABSENCE_MAX: Duration = Duration::from_secs(30);
/// How often a connection is checked or tried again, and health reports expire.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before the health of a driver is requested again.
const HEALTH_RETRY: Duration = Duration::from_secs(5);
/// Source: `DefaultHealthTimeout`.
const HEALTH_AGE_DEFAULT: Duration = Duration::from_secs(30);
const HEALTH_AGE_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// Source: `ResourceHealthMessageMaxLength`.
const MESSAGE_BYTES_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct Driver {
    /// The oldest first. There are two during a rolling update.
    endpoints: Vec<Endpoint>,
    /// When the last connection ended.
    lost_at: Option<Instant>,
    /// By pool and device name.
    health: BTreeMap<(String, String), Health>,
}

#[derive(Clone)]
pub(super) struct Endpoint {
    socket: PathBuf,
    pub version: Version,
    /// The registration socket, which identifies the instance.
    id: PathBuf,
    /// Shared by all calls, as long as the instance is connected.
    connection: Option<Connection>,
    removed: CancellationToken,
}

struct Health {
    report: (&'static str, Option<String>),
    expires: Instant,
}

impl Endpoint {
    /// Returns the open connection, or makes one if the driver has only just started.
    pub(super) async fn connection(&self) -> Result<Connection, Status> {
        match self.connection.as_ref().filter(|connection| !connection.is_closed()) {
            Some(connection) => Ok(connection.clone()),
            None => connect(&self.socket).await,
        }
    }
}

impl Driver {
    fn is_connected(&self) -> bool {
        self.endpoints.iter().any(|endpoint| endpoint.connection.is_some())
    }
}

#[async_trait]
impl Handler for DraManager {
    async fn register(&self, plugin: &Plugin) -> Result<(), Refused> {
        let Some(version) =
            VERSIONS.into_iter().find(|version| plugin.versions.iter().any(|name| name == version.name))
        else {
            let offered = &plugin.versions;
            let known = VERSIONS.map(|version| version.name);
            return Err(Refused(format!(
                "none of services supported by the plugin ({offered:?}) are supported by the kubelet ({known:?})"
            )));
        };
        let socket = plugin.endpoint.clone();
        let id = plugin.socket.clone();
        let removed = CancellationToken::new();
        let endpoint = Endpoint { socket, version, id, connection: None, removed: removed.clone() };
        locked(&self.0.drivers).entry(plugin.name.clone()).or_default().endpoints.push(endpoint.clone());
        let monitor = self.clone().monitor(plugin.name.clone(), endpoint);
        self.0.shared.spawn(async move {
            removed.run_until_cancelled(monitor).await;
        });
        Ok(())
    }

    async fn deregister(&self, plugin: &Plugin) {
        self.set_connected(&plugin.name, &plugin.socket, None);
        if let Some(driver) = locked(&self.0.drivers).get_mut(&plugin.name) {
            driver
                .endpoints
                .extract_if(.., |endpoint| endpoint.id == plugin.socket)
                .for_each(|endpoint| endpoint.removed.cancel());
        }
    }
}

impl DraManager {
    /// Returns the newest instance of a driver, preferring one that is connected.
    pub(super) fn endpoint(&self, name: &str) -> Result<Endpoint, String> {
        let drivers = locked(&self.0.drivers);
        let endpoints = drivers.get(name).into_iter().flat_map(|driver| &driver.endpoints);
        let found = endpoints.max_by_key(|endpoint| endpoint.connection.is_some()).cloned();
        found.ok_or_else(|| format!("DRA driver {name} is not registered"))
    }

    /// Returns whether a driver is registered, or has claims on this node.
    pub fn has_driver(&self, name: &str) -> bool {
        let is_registered = locked(&self.0.drivers).get(name).is_some_and(|driver| !driver.endpoints.is_empty());
        is_registered || self.0.checkpoint.read(|state| state.values().any(|claim| claim.drivers.contains_key(name)))
    }

    /// Returns the health of a device and the driver's message.
    pub(super) fn health_of(&self, name: &str, device: &Device) -> (&'static str, Option<String>) {
        let drivers = locked(&self.0.drivers);
        let key = (device.pool_name.clone(), device.device_name.clone());
        let found = drivers.get(name).and_then(|driver| driver.health.get(&key));
        found.map_or(("Unknown", None), |health| health.report.clone())
    }

    /// Stays connected to an instance, because a driver that is killed leaves its socket behind.
    async fn monitor(self, name: String, endpoint: Endpoint) {
        loop {
            if let Ok(connection) = connect(&endpoint.socket).await {
                self.set_connected(&name, &endpoint.id, Some(&connection));
                let closed = async {
                    while !connection.is_closed() {
                        tokio::time::sleep(CHECK_INTERVAL).await;
                        self.record_health(&name, HealthList::default());
                    }
                };
                let health = async {
                    for method in WATCH_HEALTH {
                        while !self.follow_health(&name, &connection, method).await.is_err_and(is_unimplemented) {
                            tokio::time::sleep(HEALTH_RETRY).await;
                        }
                    }
                    std::future::pending().await
                };
                tokio::select! {
                    () = closed => {}
                    () = health => {}
                }
                self.set_connected(&name, &endpoint.id, None);
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn follow_health(&self, name: &str, connection: &Connection, method: &'static str) -> Result<(), Status> {
        let mut lists = call_stream::<(), HealthList>(connection, method, ()).await?;
        while let Some(list) = lists.message().await? {
            self.record_health(name, list);
        }
        Ok(())
    }

    /// Adds reports, and drops those that have expired.
    fn record_health(&self, name: &str, list: HealthList) {
        let mut drivers = locked(&self.0.drivers);
        let now = Instant::now();
        let Some(Driver { health, .. }) = drivers.get_mut(name) else { return };
        let mut changed = health.extract_if(.., |_, health| health.expires <= now).count() > 0;
        for mut reported in list.devices {
            let Some(device) = reported.device else { continue };
            let seconds = reported.timeout_seconds.max(0).unsigned_abs();
            let age = if seconds == 0 { HEALTH_AGE_DEFAULT } else { Duration::from_secs(seconds).min(HEALTH_AGE_MAX) };
            reported.message.truncate(reported.message.floor_char_boundary(MESSAGE_BYTES_MAX));
            let status = match reported.health {
                1 => "Healthy",
                2 => "Unhealthy",
                _ => "Unknown",
            };
            let report = (status, Some(reported.message).filter(|message| !message.is_empty()));
            let old = health
                .insert((device.pool_name, device.device_name), Health { report: report.clone(), expires: now + age });
            changed |= old.is_none_or(|old| old.report != report);
        }
        if changed {
            self.0.shared.notify();
        }
    }

    fn set_connected(&self, name: &str, id: &Path, connection: Option<&Connection>) {
        let mut drivers = locked(&self.0.drivers);
        let Some(driver) = drivers.get_mut(name) else { return };
        let was_connected = driver.is_connected();
        driver
            .endpoints
            .iter_mut()
            .filter(|endpoint| endpoint.id == id)
            .for_each(|endpoint| endpoint.connection = connection.cloned());
        if was_connected && !driver.is_connected() {
            driver.health.clear();
            driver.lost_at = Some(Instant::now());
            (self.0.shared.config.warn)("DRADriverDisconnected", &format!("DRA driver {name} is gone"));
            self.0.shared.spawn(self.clone().remove_stale_slices(Some(name.to_owned())));
        }
        self.0.shared.notify();
    }

    /// Deletes the node's ResourceSlices of one driver, or of all, unless it connects in time. Otherwise the scheduler
    /// would keep allocating devices that nothing can prepare.
    pub(super) async fn remove_stale_slices(self, only: Option<String>) {
        loop {
            tokio::time::sleep(ABSENCE_MAX).await;
            match self.delete_slices(only.as_deref()).await {
                Ok(()) => return,
                Err(error) => warn_limited!(%error, "failed to delete stale ResourceSlices; retrying"),
            }
        }
    }

    async fn delete_slices(&self, only: Option<&str>) -> coracle_client::Result<()> {
        let config = &self.0.shared.config;
        let api = Api::<ResourceSlice>::all(&config.client);
        let of_node = format!("spec.nodeName={}", config.node_name);
        let slices = api.list(&ListParams::default().fields(&of_node)).await?.items;
        for name in slices.into_iter().map(|slice| slice.spec.driver).collect::<BTreeSet<_>>() {
            let is_expected =
                |driver: &Driver| driver.is_connected() || driver.lost_at.is_some_and(|at| at.elapsed() < ABSENCE_MAX);
            let is_stale = !locked(&self.0.drivers).get(&name).is_some_and(is_expected);
            if is_stale && only.is_none_or(|only| only == name) {
                let selector = ListParams::default().fields(&format!("{of_node},spec.driver={name}"));
                api.delete_collection(&DeleteParams::default(), &selector).await?;
            }
        }
        Ok(())
    }
}

fn is_unimplemented(status: Status) -> bool {
    status.code() == coracle_plugins::Code::Unimplemented
}
