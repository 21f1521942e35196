//! Registers the plugins whose sockets appear in a directory. Source: `pkg/kubelet/pluginmanager`.
//!
//! Each socket has a task of its own, so a plugin that hangs delays no other.

use std::collections::{BTreeMap, HashMap};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use coracle_backoff::Backoff;
use coracle_files::WatchFlags;
use coracle_tasks::Task;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::registration::{GET_INFO, NOTIFY_REGISTRATION_STATUS, PluginInfo, RegistrationStatus};
use crate::{call, describe};

/// Why a handler does not accept a plugin. The plugin is told.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Refused(pub String);

const SOCKETS_MAX: usize = 256;
const DEPTH_MAX: usize = 8;
const CALL_WAIT_MAX: Duration = Duration::from_secs(10);
/// A socket exists a moment before its plugin listens, so the first retries are quick and not reported.
const RETRY: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(120));
const RETRY_REPORTED: Duration = Duration::from_secs(1);
/// How often the directory is read if inotify is not available.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// One running instance of a plugin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plugin {
    /// The name that the plugin registered with, such as that of a CSI driver.
    pub name: String,
    /// The socket of the plugin's own service.
    pub endpoint: PathBuf,
    /// The versions of its service that the plugin supports.
    pub versions: Vec<String>,
    /// The registration socket. During a rolling update, two instances of one name differ in it.
    pub socket: PathBuf,
}

/// Takes the plugins of one type. Calls for one socket never overlap.
#[async_trait]
pub trait Handler: Send + Sync {
    /// Starts using a plugin, within a time limit of the handler's own. An error is passed to the plugin and reported,
    /// and the registration is retried.
    async fn register(&self, plugin: &Plugin) -> Result<(), Refused>;

    /// Stops using a registered plugin, because its socket was removed or replaced.
    async fn deregister(&self, plugin: &Plugin);
}

/// Watches a registration directory and its subdirectories.
pub struct Watcher {
    dir: PathBuf,
    handlers: HashMap<&'static str, Arc<dyn Handler>>,
    report: Box<dyn Fn(&str) + Send + Sync>,
}

/// Tells a socket from an earlier one at the same path: its inode number and modification time.
type Identity = (u64, i64, i64);

impl Watcher {
    /// Creates a watcher that knows no plugin type.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, handlers: HashMap::new(), report: Box::new(|message| tracing::warn!("{message}")) }
    }

    /// Sets the handler of a plugin type.
    #[must_use]
    pub fn handle(mut self, kind: &'static str, handler: Arc<dyn Handler>) -> Self {
        self.handlers.insert(kind, handler);
        self
    }

    /// Sets where failed registrations are reported, instead of the log.
    #[must_use]
    pub fn on_failure(self, report: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { report: Box::new(report), ..self }
    }

    /// Runs until the future is dropped, which deregisters nothing.
    #[coracle_tasks::boxed]
    pub async fn run(self) {
        let watcher = Arc::new(self);
        let notifications = coracle_files::Watcher::new(&[]).ok();
        let mut sockets: HashMap<PathBuf, watch::Sender<Option<Identity>>> = HashMap::new();
        let mut tasks = JoinSet::new();
        loop {
            let mut found = BTreeMap::new();
            let is_watched = scan(&watcher.dir, DEPTH_MAX, notifications.as_ref(), &mut found);
            sockets.retain(|_, sender| !sender.is_closed());
            for (path, sender) in &sockets {
                let identity = found.remove(path);
                sender.send_if_modified(|current| std::mem::replace(current, identity) != identity);
            }
            for (path, identity) in found.into_iter().take(SOCKETS_MAX.saturating_sub(sockets.len())) {
                let (sender, receiver) = watch::channel(Some(identity));
                Task::finite("plugin registration", watcher.clone().follow(path.clone(), receiver))
                    .spawn_in(&mut tasks);
                sockets.insert(path, sender);
            }
            tokio::select! {
                () = changed(notifications.as_ref().filter(|_| is_watched)) => {}
                Some(_) = tasks.join_next() => {}
            }
        }
    }

    /// Keeps the plugin at `socket` registered until there is no socket.
    async fn follow(self: Arc<Self>, socket: PathBuf, mut identity: watch::Receiver<Option<Identity>>) {
        let mut retry = RETRY.first;
        while identity.borrow_and_update().is_some() {
            match self.register(&socket).await {
                Ok((handler, plugin)) => {
                    tracing::info!(plugin = plugin.name, socket = %socket.display(), "registered a plugin");
                    tokio::select! {
                        _ = identity.changed() => {}
                        () = confirm(&plugin) => {}
                    }
                    handler.deregister(&plugin).await;
                    retry = RETRY.first;
                }
                Err(message) => {
                    if retry >= RETRY_REPORTED {
                        (self.report)(&message);
                    }
                    let is_replaced = tokio::time::timeout(retry, identity.changed()).await.is_ok();
                    retry = if is_replaced { RETRY.first } else { RETRY.after(retry) };
                }
            }
        }
    }

    async fn register(&self, socket: &Path) -> Result<(Arc<dyn Handler>, Plugin), String> {
        let info: PluginInfo = call(socket, GET_INFO, (), CALL_WAIT_MAX).await.map_err(|status| {
            format!("failed to get plugin info at socket {}: {}", socket.display(), describe(&status))
        })?;
        let endpoint = match info.endpoint.strip_prefix("unix://").unwrap_or(&info.endpoint) {
            "" => socket.to_owned(),
            path => PathBuf::from(path),
        };
        let plugin = Plugin { name: info.name, endpoint, versions: info.supported_versions, socket: socket.to_owned() };
        let result = match self.handlers.get(info.kind.as_str()) {
            Some(handler) => handler.register(&plugin).await.map(|()| handler.clone()).map_err(|refused| refused.0),
            None => Err(format!("no handler registered for plugin type {:?}", info.kind)),
        };
        match result {
            Ok(handler) => Ok((handler, plugin)),
            Err(error) => {
                notify(&plugin, RegistrationStatus { plugin_registered: false, error: error.clone() }).await;
                let message = format!("failed to register plugin {:?} at {}: {error}", plugin.name, socket.display());
                // node-driver-registrar exits when it is refused, so there may be no second attempt to report.
                (self.report)(&message);
                Err(message)
            }
        }
    }
}

/// Tells a plugin that it is registered, until it has heard that. Never returns.
async fn confirm(plugin: &Plugin) {
    let mut delays = RETRY.delays();
    while !notify(plugin, RegistrationStatus { plugin_registered: true, error: String::new() }).await {
        tokio::time::sleep(delays.failed()).await;
    }
    std::future::pending().await
}

/// Returns whether the call succeeded.
async fn notify(plugin: &Plugin, status: RegistrationStatus) -> bool {
    let result = call::<_, ()>(&plugin.socket, NOTIFY_REGISTRATION_STATUS, status, CALL_WAIT_MAX).await;
    result
        .inspect_err(|status| {
            tracing::debug!(plugin = plugin.name, error = describe(status), "failed to notify a plugin")
        })
        .is_ok()
}

/// Collects the sockets below `dir`, except hidden ones. Returns whether inotify watches every directory.
fn scan(
    dir: &Path,
    depth: usize,
    notifications: Option<&coracle_files::Watcher>,
    found: &mut BTreeMap<PathBuf, Identity>,
) -> bool {
    let flags = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE | WatchFlags::DELETE_SELF;
    let mut is_watched = notifications.is_some_and(|watcher| watcher.add(dir, flags).is_ok());
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        let Ok(metadata) = path.metadata() else { continue };
        if metadata.file_type().is_socket() && !entry.file_name().as_encoded_bytes().starts_with(b".") {
            found.insert(path, (metadata.ino(), metadata.mtime(), metadata.mtime_nsec()));
        } else if depth > 0 && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            is_watched &= scan(&path, depth - 1, notifications, found);
        }
    }
    is_watched
}

async fn changed(notifications: Option<&coracle_files::Watcher>) {
    match notifications {
        Some(watcher) => watcher.changed().await,
        None => tokio::time::sleep(POLL_INTERVAL).await,
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::{listen, registration};

    struct Log(mpsc::UnboundedSender<String>);

    #[async_trait]
    impl Handler for Log {
        async fn register(&self, plugin: &Plugin) -> Result<(), Refused> {
            self.0.send(format!("+{}", plugin.name)).map_err(|error| Refused(error.to_string()))
        }

        async fn deregister(&self, plugin: &Plugin) {
            let _ = self.0.send(format!("-{}", plugin.name));
        }
    }

    #[tokio::test]
    async fn follows_sockets_as_they_come_and_go() {
        let dir = tempfile::tempdir().expect("create a directory");
        let start = |file: &str, kind: &str, name: &str| {
            let listener = listen(&dir.path().join(file)).expect("listen");
            tokio::spawn(registration::service(kind, name, Path::new(""), &["1"]).serve(listener));
        };
        let (sender, mut log) = mpsc::unbounded_channel();
        let mut next = async || tokio::time::timeout(Duration::from_secs(60), log.recv()).await.ok().flatten();
        let _silent = listen(&dir.path().join("0.sock")).expect("listen");
        start("a.sock", "T", "early");
        start(".hidden.sock", "T", "hidden");
        let watcher = Watcher::new(dir.path().to_owned()).handle("T", Arc::new(Log(sender.clone())));
        tokio::spawn(watcher.on_failure(move |message| drop(sender.send(message.to_owned()))).run());
        assert_eq!(next().await.as_deref(), Some("+early"));
        start("a.sock", "T", "again");
        assert_eq!([next().await, next().await], [Some("-early".to_owned()), Some("+again".to_owned())]);
        start("sub/b.sock", "T", "nested");
        assert_eq!(next().await.as_deref(), Some("+nested"));
        std::fs::remove_file(dir.path().join("a.sock")).expect("remove");
        assert_eq!(next().await.as_deref(), Some("-again"));
        start("c.sock", "Other", "strange");
        let message = next().await.expect("a report");
        assert!(message.contains("\"strange\"") && message.contains("plugin type \"Other\""), "{message}");
    }
}
