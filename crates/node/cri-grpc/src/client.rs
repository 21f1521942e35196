//! The client: its connection, and what it remembers about the runtime.

mod relist;
mod service;
mod streaming;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_cri::{CgroupDriver, ContainerStatus, Error, Result, RuntimeEvent};
use coracle_grpc::Connection;
use coracle_tasks::locked;
use prost::Message;
use tokio::net::UnixStream;
use tokio::sync::{Notify, broadcast};

use crate::convert::status_to_error;
use crate::messages::{self as m, MESSAGE_BYTES_MAX};

/// Capacity of the event channel. A receiver that falls further behind must relist.
const EVENTS_MAX: usize = 1024;
/// Limit of the calls that the node's status waits for, so that a runtime that hangs is soon reported.
const HEALTH_WAIT_MAX: Duration = Duration::from_secs(10);

/// Where a runtime is.
#[derive(Debug, Clone)]
pub struct RemoteConfig {
    /// The Unix socket of the runtime service.
    pub socket: PathBuf,
    /// The socket of the image service, which is usually the same.
    pub image_socket: PathBuf,
    /// Limit of every call but pulls and streams, in addition to the call's own timeout.
    pub request_timeout: Duration,
}

/// A runtime in another process. It may be down or restart at any time; calls fail meanwhile.
pub struct RemoteRuntime {
    runtime: Channel,
    images: Channel,
    request_timeout: Duration,
    events: broadcast::Sender<RuntimeEvent>,
    /// Makes the next relist happen at once.
    changed: Notify,
    /// By container ID. Entries are dropped when a relist misses their container.
    containers: Mutex<BTreeMap<String, Known>>,
}

/// What would otherwise take a call for each container.
#[derive(Default)]
struct Known {
    sandbox_id: String,
    status: Option<ContainerStatus>,
    cgroup: Option<String>,
}

impl RemoteRuntime {
    /// Connects on first use. There are events only while [`Self::relist`] runs.
    #[must_use]
    pub fn new(config: RemoteConfig) -> Arc<Self> {
        Arc::new(Self {
            runtime: Channel { socket: config.socket, connection: Mutex::default() },
            images: Channel { socket: config.image_socket, connection: Mutex::default() },
            request_timeout: config.request_timeout,
            events: broadcast::Sender::new(EVENTS_MAX),
            changed: Notify::new(),
            containers: Mutex::default(),
        })
    }

    /// Returns the runtime's cgroup driver, or `None` if it is too old to tell.
    pub async fn cgroup_driver(&self) -> Result<Option<CgroupDriver>> {
        match self.call::<_, m::RuntimeConfigResponse>("/runtime.v1.RuntimeService/RuntimeConfig", ()).await {
            Err(Error::Unimplemented(_)) => Ok(None),
            response => Ok(response?.linux.map(|linux| match linux.cgroup_driver {
                0 => CgroupDriver::Systemd,
                _ => CgroupDriver::Cgroupfs,
            })),
        }
    }

    async fn call<Q: Message + 'static, R: Message + Default + 'static>(
        &self,
        path: &'static str,
        request: Q,
    ) -> Result<R> {
        self.runtime.call(path, request, self.request_timeout).await
    }

    /// Calls a method that changes a sandbox or container. It may have had its effect even if it fails.
    async fn change<Q: Message + 'static, R: Message + Default + 'static>(
        &self,
        path: &'static str,
        request: Q,
        extra_time: Duration,
    ) -> Result<R> {
        let result = self.runtime.call(path, request, self.request_timeout.saturating_add(extra_time)).await;
        self.changed.notify_one();
        result
    }

    fn health_timeout(&self) -> Duration {
        self.request_timeout.min(HEALTH_WAIT_MAX)
    }
}

/// A connection that is reopened when it has broken.
struct Channel {
    socket: PathBuf,
    connection: Mutex<Option<Connection>>,
}

impl Channel {
    async fn connect(&self) -> Result<Connection> {
        if let Some(connection) = locked(&self.connection).clone().filter(|connection| !connection.is_closed()) {
            return Ok(connection);
        }
        let stream = UnixStream::connect(&self.socket).await;
        let stream =
            stream.map_err(|error| Error::Unavailable(format!("connect to {}: {error}", self.socket.display())))?;
        let connection = Connection::handshake(stream, http::Uri::from_static("http://localhost")).await;
        let connection =
            connection.map_err(|status| status_to_error(&status))?.with_response_bytes_max(MESSAGE_BYTES_MAX);
        Ok(locked(&self.connection).insert(connection).clone())
    }

    async fn call<Q: Message + 'static, R: Message + Default + 'static>(
        &self,
        path: &'static str,
        request: Q,
        timeout: Duration,
    ) -> Result<R> {
        // Later than our own, so that a call that runs out of time always counts as one whose outcome is unknown.
        let deadline = timeout.saturating_add(Duration::from_secs(1));
        let call = async {
            self.connect()
                .await?
                .with_deadline(deadline)
                .unary(path, request)
                .await
                .map_err(|status| status_to_error(&status))
        };
        let Ok(result) = tokio::time::timeout(timeout, call).await else {
            // A new process may serve the socket by now. Calls in progress keep their connection.
            locked(&self.connection).take();
            let method = path.rsplit('/').next().unwrap_or(path);
            return Err(Error::Unavailable(format!(
                "{} did not respond to {method} within {timeout:?}",
                self.socket.display()
            )));
        };
        result
    }
}
