//! Registers device plugins and follows their lists of devices.

use std::collections::BTreeMap;
use std::os::unix::fs::FileTypeExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::names::is_qualified_name;
use coracle_plugins::device::{DeviceList, GET_OPTIONS, LIST_AND_WATCH, Options, REGISTER, RegisterRequest, VERSION};
use coracle_plugins::{Code, Handler, Plugin, Refused, Service, Status, call, call_stream, connect, describe};
use coracle_tasks::locked;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Endpoint, PluginManager, Resource, State};
use crate::Error;

/// How long a plugin may take to answer after it has asked to be registered.
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(10);
const CONNECT_RETRY: Duration = Duration::from_millis(100);
/// How long the devices of a plugin that is gone stay in the Node's capacity. Source: `endpointStopGracePeriod`.
const ABSENCE_MAX: Duration = Duration::from_secs(300);
const RESOURCES_MAX: usize = 256;

impl PluginManager {
    /// Serves `kubelet.sock`. Plugins register again when they see that their own socket is gone.
    pub(super) fn accept_registrations(&self) -> Result<(), Error> {
        let dir = self.0.shared.config.root_dir.join("device-plugins");
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_socket()) {
                std::fs::remove_file(entry.path()).map_err(|reason| Error::Listen { path: entry.path(), reason })?;
            }
        }
        for name in self.0.checkpoint.read(|state| state.devices.keys().cloned().collect::<Vec<_>>()) {
            let manager = self.clone();
            let replaced = self.replace(&name, None);
            self.0.shared.spawn(async move {
                replaced.run_until_cancelled(manager.expire(&name)).await;
            });
        }
        let manager = self.clone();
        let socket = dir.join("kubelet.sock");
        let service = Service::default().unary(REGISTER, move |request: RegisterRequest| {
            let manager = manager.clone();
            let dir = dir.clone();
            async move {
                manager.handle_request(&dir, &request).await.map_err(|error| {
                    let message = format!("device plugin {}: {error}", request.resource_name);
                    (manager.0.shared.config.warn)("PluginRegistrationFailed", &message);
                    Status::invalid_argument(error)
                })
            }
        });
        self.0.shared.serve(service, socket)
    }

    async fn handle_request(&self, dir: &Path, request: &RegisterRequest) -> Result<(), String> {
        let endpoint = Path::new(&request.endpoint);
        if request.endpoint.is_empty() || !endpoint.components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(format!("the endpoint {endpoint:?} is not the name of a socket in {}", dir.display()));
        }
        self.add(&request.resource_name, std::slice::from_ref(&request.version), dir.join(endpoint)).await
    }

    async fn add(&self, name: &str, versions: &[String], socket: PathBuf) -> Result<(), String> {
        validate(name, versions)?;
        let deadline = Instant::now() + CONNECT_WAIT_MAX;
        let options: Options = loop {
            match call(&socket, GET_OPTIONS, (), CONNECT_WAIT_MAX).await {
                Ok(options) => break options,
                Err(status) if status.code() == Code::Unavailable && Instant::now() < deadline => {}
                Err(status) => return Err(format!("failed to get device plugin options: {}", describe(&status))),
            }
            tokio::time::sleep(CONNECT_RETRY).await;
        };
        if locked(&self.0.resources).keys().filter(|other| *other != name).count() >= RESOURCES_MAX {
            return Err(format!("a node has at most {RESOURCES_MAX} resources of device plugins"));
        }
        let replaced = self.replace(name, Some(Endpoint { socket: socket.clone(), options }));
        let manager = self.clone();
        let name = name.to_owned();
        self.0.shared.spawn(async move {
            let follow = async {
                let reason =
                    manager.follow(&name, &socket).await.map_or_else(|status| describe(&status), str::to_owned);
                manager.disconnect(&name, &replaced, &reason);
                manager.expire(&name).await;
            };
            replaced.run_until_cancelled(follow).await;
        });
        Ok(())
    }

    /// Ends the task of a resource's plugin, and returns the token for the next. Its devices stay until the next list.
    fn replace(&self, name: &str, endpoint: Option<Endpoint>) -> CancellationToken {
        let mut resources = locked(&self.0.resources);
        let resource: &mut Resource = resources.entry(name.to_owned()).or_default();
        std::mem::take(&mut resource.replaced).cancel();
        resource.endpoint = endpoint;
        resource.replaced.clone()
    }

    /// Records each list of devices until the stream ends.
    async fn follow(&self, name: &str, socket: &Path) -> Result<&'static str, Status> {
        let connection = connect(socket).await?;
        let mut lists = call_stream::<(), DeviceList>(&connection, LIST_AND_WATCH, ()).await?;
        let mut is_first = true;
        while let Some(list) = lists.message().await? {
            let named = list.devices.into_iter().filter(|device| !device.id.is_empty());
            let devices: BTreeMap<_, _> = named.map(|device| (device.id.clone(), device)).collect();
            self.store(|state| drop(state.devices.insert(name.to_owned(), devices.keys().cloned().collect())));
            let old = {
                let mut resources = locked(&self.0.resources);
                let resource = resources.entry(name.to_owned()).or_default();
                resource.was_listed = true;
                resource.devices.replace(devices.clone())
            };
            if std::mem::take(&mut is_first) || old != Some(devices) {
                self.0.shared.notify();
            }
        }
        Ok("it ended its list of devices")
    }

    fn disconnect(&self, name: &str, replaced: &CancellationToken, reason: &str) {
        if let Some(resource) = locked(&self.0.resources).get_mut(name).filter(|_| !replaced.is_cancelled()) {
            (resource.endpoint, resource.devices) = (None, None);
        }
        (self.0.shared.config.warn)("DevicePluginDisconnected", &format!("device plugin {name} is gone: {reason}"));
        self.0.shared.notify();
    }

    /// Forgets the devices of a plugin that does not come back.
    async fn expire(&self, name: &str) {
        tokio::time::sleep(ABSENCE_MAX).await;
        self.store(|state| drop(state.devices.remove(name)));
        self.0.shared.notify();
    }

    pub(super) fn store(&self, change: impl FnOnce(&mut State)) {
        let stored = self.0.checkpoint.update(|state| {
            change(state);
            Ok(())
        });
        if let Err(error) = stored {
            tracing::warn!(error, "failed to store the devices of a device plugin");
        }
    }
}

#[async_trait]
impl Handler for PluginManager {
    async fn register(&self, plugin: &Plugin) -> Result<(), Refused> {
        self.add(&plugin.name, &plugin.versions, plugin.endpoint.clone()).await.map_err(Refused)
    }

    async fn deregister(&self, plugin: &Plugin) {
        let has_socket =
            |resource: &Resource| resource.endpoint.as_ref().is_some_and(|at| at.socket == plugin.endpoint);
        if locked(&self.0.resources).get(&plugin.name).is_some_and(has_socket) {
            let manager = self.clone();
            let name = plugin.name.clone();
            let replaced = self.replace(&plugin.name, None);
            self.disconnect(&name, &replaced, "its socket was removed");
            self.0.shared.spawn(async move {
                replaced.run_until_cancelled(manager.expire(&name)).await;
            });
        }
    }
}

/// Source: `IsExtendedResourceName`.
fn validate(name: &str, versions: &[String]) -> Result<(), String> {
    if !versions.iter().any(|version| version == VERSION) {
        return Err(format!(
            "requested API version {versions:?} is not supported by kubelet. Supported version is {VERSION:?}"
        ));
    }
    let is_extended = name.contains('/') && !name.contains("kubernetes.io/") && !name.starts_with("requests.");
    if !is_extended || !is_qualified_name(&format!("requests.{name}")).is_empty() {
        return Err(format!("the ResourceName {name:?} is invalid"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_extended_resources() {
        let versions = [VERSION.to_owned()];
        assert!(
            validate("example.com/gpu", &versions).is_ok() && validate("example.com/gpu", &["v2".to_owned()]).is_err()
        );
        for name in ["", "cpu", "kubernetes.io/gpu", "requests.example.com/gpu", "a/b/c", "example.com/a b"] {
            assert!(validate(name, &versions).is_err(), "{name}");
        }
    }
}
