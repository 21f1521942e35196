//! Static pods and their mirror pods.
//!
//! A static pod runs with or without an API server; its mirror pod only makes it visible. Source: kubelet
//! `config/file.go`, `pod/mirror_client.go`.

use std::collections::{BTreeMap, HashSet};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{self, SHA256};
use coracle_api_access::admission::api_reference;
use coracle_api_meta::{Gvk, yaml};
use coracle_api_types::Object;
use coracle_client::{Api, DeleteParams, ListParams};
use coracle_files::{WatchFlags, Watcher};
use data_encoding::HEXLOWER;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod, Toleration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::context::Ctx;

pub(super) const SOURCE: &str = "kubernetes.io/config.source";
pub(super) const HASH: &str = "kubernetes.io/config.hash";
const SEEN: &str = "kubernetes.io/config.seen";
/// The delay before a deleted mirror pod is recreated. `kubectl delete` checks that the name is gone before it watches,
/// and would wait forever if a new pod already had that name.
const REPLACE_AFTER: Duration = Duration::from_secs(1);
const MIRROR: &str = "kubernetes.io/config.mirror";
/// The size limit of a manifest. Source: kubelet `maxConfigLength`.
const FILE_BYTES_MAX: u64 = 10 << 20;
const FILES_MAX: usize = 256;
/// File changes within this time lead to one read.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// How often to look for changes that inotify misses, such as those of a link's target.
/// Source: kubelet `fileCheckFrequency`.
const READ_INTERVAL: Duration = Duration::from_secs(20);
const RETRY: Duration = Duration::from_secs(1);

/// The pod of one manifest.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Manifest {
    pub pod: Arc<Pod>,
    /// Identifies the pod's fields. Comments, blank lines and the order of keys do not count.
    pub digest: String,
}

/// Returns whether `mirror` is the mirror pod of this static pod.
pub(super) fn mirrors(mirror: &Pod, pod: &Pod) -> bool {
    mirror.annotation(MIRROR) == pod.annotation(HASH)
}

pub(super) fn is_mirror(pod: &Pod) -> bool {
    pod.annotation(MIRROR).is_some()
}

/// Sends the pods of a manifest or a directory of manifests, initially and whenever it changes.
pub(super) async fn watch(dir: PathBuf, node_name: String, sender: mpsc::Sender<Vec<Manifest>>) {
    let watcher = watcher(&dir);
    let mut reported: BTreeMap<PathBuf, String> = BTreeMap::new();
    loop {
        let read_versions = versions(&dir).await.ok();
        let manifest_dir = dir.clone();
        let node = node_name.clone();
        let read = coracle_tasks::spawn_blocking(move || read_manifests(&manifest_dir, &node)).await;
        let (list, rejected) = read.unwrap_or_default();
        // Log each error once, however often the directory is read.
        for (path, error) in rejected.iter().filter(|(path, error)| reported.get(*path) != Some(*error)) {
            tracing::warn!(error, path = %path.display(), "failed to read static pod manifest");
        }
        reported = rejected;
        if sender.send(list).await.is_err() {
            return;
        }
        let polled = poll_until_changed(&dir, read_versions);
        match &watcher {
            Some(watcher) => tokio::select! {
                () = watcher.changed() => {}
                () = polled => {}
            },
            None => polled.await,
        }
        tokio::time::sleep(DEBOUNCE).await;
    }
}

/// The inode, size and change time of each manifest.
type Versions = Vec<(u64, u64, i64, i64)>;

async fn versions(path: &Path) -> std::io::Result<Versions> {
    let path = path.to_owned();
    let read = move || {
        let files = manifest_files(&path)?.into_iter().filter_map(|file| file.metadata().ok());
        Ok(files.map(|file| (file.ino(), file.len(), file.ctime(), file.ctime_nsec())).collect())
    };
    crate::context::blocking(read).await
}

/// A directory that cannot be listed counts as unchanged, so that its pods keep running.
async fn poll_until_changed(path: &Path, known: Option<Versions>) {
    loop {
        tokio::time::sleep(READ_INTERVAL).await;
        if versions(path).await.is_ok_and(|current| Some(current) != known) {
            return;
        }
    }
}

/// Returns `path` if it is a file, and otherwise the files in it that are not hidden, sorted.
fn manifest_files(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    if path.is_file() {
        return Ok(vec![path.to_owned()]);
    }
    let entries = match std::fs::read_dir(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let visible = entries.flatten().filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    let mut files: Vec<PathBuf> = visible.map(|entry| entry.path()).filter(|path| path.is_file()).collect();
    files.sort();
    Ok(files)
}

fn watcher(dir: &Path) -> Option<Watcher> {
    // A name with an extension may be that of a manifest which is written later.
    if dir.extension().is_none() {
        let _ = dir.parent().map(std::fs::create_dir_all);
        let _ = std::fs::DirBuilder::new().mode(0o700).create(dir);
    }
    let flags = WatchFlags::CLOSE_WRITE | WatchFlags::MOVED_FROM | WatchFlags::MOVED_TO | WatchFlags::DELETE;
    Watcher::new(&[(dir, flags)]).ok()
}

/// Returns the pods of a directory, and the errors of skipped files. As upstream, the last file that defines a pod
/// wins.
fn read_manifests(dir: &Path, node_name: &str) -> (Vec<Manifest>, BTreeMap<PathBuf, String>) {
    let files = match manifest_files(dir) {
        Ok(files) => files,
        Err(error) => return (Vec::new(), [(dir.to_owned(), error.to_string())].into()),
    };
    let mut pods = BTreeMap::new();
    let mut rejected = BTreeMap::new();
    if let Some(path) = files.get(FILES_MAX) {
        rejected.insert(path.clone(), format!("only the first {FILES_MAX} files of the directory are read"));
    }
    for path in files.into_iter().take(FILES_MAX) {
        match read_file(&path, node_name) {
            Ok(manifest) => {
                let error = format!("{} has a pod of the same name", path.display());
                let name = (manifest.pod.namespace().to_owned(), manifest.pod.name().to_owned());
                if let Some((earlier, _)) = pods.insert(name, (path, manifest)) {
                    rejected.insert(earlier, error);
                }
            }
            Err(error) => drop(rejected.insert(path, error)),
        }
    }

    let mut by_uid = BTreeMap::new();
    for (path, manifest) in pods.values() {
        if let Some(earlier) = by_uid.insert(manifest.pod.uid().to_owned(), path) {
            rejected.insert(earlier.clone(), format!("{} has a pod with the same UID", path.display()));
        }
    }
    let accepted = pods.into_values().filter(|(path, _)| !rejected.contains_key(path));
    (accepted.map(|(_, manifest)| manifest).collect(), rejected)
}

fn read_file(path: &Path, node_name: &str) -> Result<Manifest, String> {
    let metadata = std::fs::metadata(path).map_err(|error| error.to_string())?;
    if metadata.len() > FILE_BYTES_MAX {
        return Err(format!("the file has more than {FILE_BYTES_MAX} bytes"));
    }
    let bytes = std::fs::read(path).map_err(|error| error.to_string())?;
    let text = coracle_api_meta::text::decode(bytes.clone()).map_err(|error| error.to_string())?;
    let value = yaml::first(&yaml::without_empty_documents(&text))?.value;
    let pod = Pod::from_value(&value).map_err(|error| error.to_string())?;
    if pod.name().is_empty() || pod.spec.is_none() {
        return Err("not a pod: metadata.name and spec are required".to_owned());
    }
    // The UID names the pod's directory, which is removed with the pod.
    if matches!(pod.uid(), "." | "..") || pod.uid().contains(['/', '\0']) {
        return Err(format!("metadata.uid: Invalid value: {:?}: must be usable as a file name", pod.uid()));
    }
    check_references(&pod)?;

    // The typed pod has one order of keys, and none of the defaults that a later release may add.
    let digest = digest_of(&pod.to_value().to_string(), path, node_name);
    let rules = coracle_api_rules::strategy(&Gvk::new("", "v1", "Pod"));
    let mut value = bind_to_node(pod, &digest, node_name).to_value();
    rules.default(&mut value);
    if let Some(error) = rules.validate_create(&value).first() {
        return Err(error.to_string());
    }

    let pod = Pod::from_value(&value).map_err(|error| error.to_string())?;
    Ok(Manifest { pod: Arc::new(pod), digest })
}

/// Rejects a pod that could not run without the API server.
fn check_references(pod: &Pod) -> Result<(), String> {
    // Also check the deprecated `serviceAccount` field.
    let account = pod.spec.as_ref().and_then(|spec| spec.service_account.as_ref());
    let account = account.filter(|name| !name.is_empty()).map(|_| "serviceaccounts");
    match account.or_else(|| api_reference(&pod.to_value())) {
        Some(resource) => Err(format!("static pods may not reference {resource}")),
        None => Ok(()),
    }
}

fn digest_of(text: &str, path: &Path, node_name: &str) -> String {
    let input = [node_name.as_bytes(), path.as_os_str().as_encoded_bytes(), text.as_bytes()].concat();
    HEXLOWER.encode(&digest::digest(&SHA256, &input).as_ref()[..16])
}

/// Gives the pod its name, UID, node and annotations.
fn bind_to_node(mut pod: Pod, digest: &str, node_name: &str) -> Pod {
    let meta = &mut pod.metadata;
    let uid = meta.uid.clone().filter(|uid| !uid.is_empty()).unwrap_or_else(|| digest.to_owned());
    meta.name = meta.name.take().map(|name| format!("{name}-{node_name}"));
    meta.namespace.get_or_insert_with(|| "default".to_owned());
    meta.uid = Some(uid);
    // A static pod terminates only when its manifest is removed.
    meta.deletion_timestamp = None;
    let annotations = meta.annotations.get_or_insert_default();
    annotations.insert(SOURCE.to_owned(), "file".to_owned());
    annotations.insert(HASH.to_owned(), digest.to_owned());
    annotations.insert(SEEN.to_owned(), Timestamp::now().to_string());
    if let Some(spec) = &mut pod.spec {
        spec.node_name = Some(node_name.to_owned());
        let tolerates_all = Toleration {
            operator: Some("Exists".to_owned()),
            effect: Some("NoExecute".to_owned()),
            ..Toleration::default()
        };
        spec.tolerations.get_or_insert_default().push(tolerates_all);
    }
    pod
}

/// Keeps the mirror pods in the API up to date.
pub(super) struct Mirrors {
    /// `None` until the manifests have been read.
    desired: watch::Sender<Option<Vec<Arc<Pod>>>>,
    wake: Arc<Notify>,
}

impl Mirrors {
    pub(super) fn start(ctx: &Ctx, stop: &CancellationToken) -> Self {
        let (desired, receiver) = watch::channel(None);
        let wake = Arc::new(Notify::new());
        let syncer = MirrorSyncer { ctx: ctx.clone(), desired: receiver, wake: wake.clone(), rejected: HashSet::new() };
        coracle_tasks::Task::finite("mirror pods", stop.clone().run_until_cancelled_owned(syncer.run())).spawn();
        Self { desired, wake }
    }

    pub(super) fn set(&self, pods: Vec<Arc<Pod>>) {
        self.desired.send_replace(Some(pods));
        self.wake.notify_one();
    }

    /// Requests a sync, because a mirror pod has changed.
    pub(super) fn request_sync(&self) {
        self.wake.notify_one();
    }
}

struct MirrorSyncer {
    ctx: Ctx,
    desired: watch::Receiver<Option<Vec<Arc<Pod>>>>,
    wake: Arc<Notify>,
    /// The UIDs of static pods whose mirror pod the API server rejects.
    rejected: HashSet<String>,
}

impl MirrorSyncer {
    async fn run(mut self) {
        let warning = coracle_tasks::Warning::after(super::QUIET_TIME);
        loop {
            match self.sync().await {
                Ok(()) => {
                    warning.succeeded();
                    self.wake.notified().await;
                }
                Err(error) => {
                    coracle_tasks::warn_failing!(warning, %error, "failed to sync mirror pods; retrying");
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    async fn sync(&mut self) -> coracle_client::Result<()> {
        let Some(desired) = self.desired.borrow_and_update().clone() else { return Ok(()) };
        let mut failed = None;
        for pod in &desired {
            match self.ensure(pod).await {
                Err(error) if error.status().is_some_and(|status| status.is("Invalid")) => {
                    // The static pod runs regardless.
                    if self.rejected.insert(pod.uid().to_owned()) {
                        tracing::warn!(%error, object = pod.name(), "API server rejected mirror pod");
                    }
                }
                Err(error) => failed = Some(error),
                Ok(()) => drop(self.rejected.remove(pod.uid())),
            }
        }
        self.remove_orphans(&desired).await?;
        failed.map_or(Ok(()), Err)
    }

    /// Deletes mirror pods whose manifest is gone, including those removed while the kubelet was stopped.
    async fn remove_orphans(&self, desired: &[Arc<Pod>]) -> coracle_client::Result<()> {
        let params = ListParams::default().fields(&format!("spec.nodeName={}", self.ctx.config.node_name));
        let listed = Api::<Pod>::all(&self.ctx.client).list(&params).await?;
        let is_desired = |mirror: &Pod| {
            desired.iter().any(|pod| (pod.namespace(), pod.name()) == (mirror.namespace(), mirror.name()))
        };
        for mirror in listed.items.iter().filter(|pod| is_mirror(pod) && !is_desired(pod)) {
            let api = Api::<Pod>::namespaced(&self.ctx.client, mirror.namespace());
            ignore_gone(api.delete(mirror.name(), &DeleteParams::uid(mirror.uid()).grace(0)).await)?;
        }
        Ok(())
    }

    async fn ensure(&self, pod: &Arc<Pod>) -> coracle_client::Result<()> {
        let api = Api::<Pod>::namespaced(&self.ctx.client, pod.namespace());
        let found = match api.get_opt(pod.name()).await {
            // The Node authorizer forbids reading a pod that does not exist, because it is bound to no node.
            Err(error) if error.status().is_some_and(|status| status.is("Forbidden")) => None,
            found => found?,
        };
        if let Some(found) = found {
            if found.annotation(MIRROR) == pod.annotation(HASH) && !found.is_deleting() {
                return Ok(());
            }
            ignore_gone(api.delete(pod.name(), &DeleteParams::uid(found.uid()).grace(0)).await)?;
            if found.is_deleting() {
                tokio::time::sleep(REPLACE_AFTER).await;
            }
        }
        let node = Api::<Node>::all(&self.ctx.client).get(&self.ctx.config.node_name).await?;
        let mut mirror = pod.as_ref().clone();
        mirror.status = None;
        mirror.metadata.uid = None;
        let hash = pod.annotation(HASH).unwrap_or_default().to_owned();
        mirror.metadata.annotations.get_or_insert_default().insert(MIRROR.to_owned(), hash);
        mirror.metadata.owner_references = Some(vec![OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Node".to_owned(),
            name: node.name().to_owned(),
            uid: node.uid().to_owned(),
            controller: Some(true),
            ..OwnerReference::default()
        }]);
        match api.create(&mirror).await {
            Err(error) if error.is_already_exists() => Ok(()),
            other => other.map(drop),
        }
    }
}

fn ignore_gone(result: coracle_client::Result<()>) -> coracle_client::Result<()> {
    match result {
        Err(error) if error.is_not_found() || error.is_conflict() => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_a_manifest_as_a_pod_of_this_node() {
        let dir = tempfile::tempdir().expect("create directory");
        let text = "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec: {containers: [{name: c, image: i}]}\n";
        // UTF-16 with a byte order mark, as Windows tools write it.
        let bytes: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(dir.path().join("a.yaml"), bytes).expect("write");
        std::fs::write(dir.path().join("b.yaml"), "no: pod").expect("write");
        std::fs::write(dir.path().join(".c.yaml"), text).expect("write");
        let (pods, rejected) = read_manifests(dir.path(), "n1");
        assert_eq!(rejected.into_keys().collect::<Vec<_>>(), [dir.path().join("b.yaml")]);
        let [Manifest { pod, .. }] = pods.as_slice() else { panic!("one pod, not {}", pods.len()) };
        assert_eq!((pod.name(), pod.namespace(), pod.uid().len()), ("a-n1", "default", 32));
    }

    #[test]
    fn the_uid_follows_the_fields() {
        let file = tempfile::NamedTempFile::new().expect("create file");
        let read = |text: &str| {
            std::fs::write(&file, text).expect("write");
            read_file(file.path(), "n1").expect("a pod")
        };
        let text = "metadata: {name: a}\nspec: {containers: [{name: c, image: i}]}\n";
        let first = read(text);

        let reformatted = read("# A comment.\nspec: {containers: [{image: i, name: c}]}\n\nmetadata: {name: a}\n");
        assert_eq!(reformatted.pod.uid(), first.pod.uid());
        assert_ne!(read(&text.replace("image: i", "image: j")).pod.uid(), first.pod.uid());
    }

    #[test]
    fn validation_errors_name_the_field() {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path().join("a.yaml");
        for (name, container, reason) in [
            ("Bad_", "{name: c, image: i}", r#"metadata.name: Invalid value: "Bad_-n1": "#),
            ("a, uid: ../mine", "{name: c, image: i}", r#"metadata.uid: Invalid value: "../mine": "#),
            ("a, uid: ..", "{name: c, image: i}", r#"metadata.uid: Invalid value: "..": "#),
            ("a", "{name: c}", "spec.containers[0].image: Required value"),
            ("a", "{name: '', image: i}", "spec.containers[0].name: Required value"),
            ("a", "{name: c, image: i}, {name: c, image: i}", "spec.containers[1].name: Duplicate value"),
        ] {
            let text = format!("metadata: {{name: {name}}}\nspec: {{containers: [{container}]}}\n");
            std::fs::write(&path, text).expect("write");
            let error = read_file(&path, "n1").expect_err(reason);
            assert!(error.starts_with(reason), "{error}");
        }
    }

    /// For example, an editor's backup file.
    #[test]
    fn last_manifest_wins_on_duplicate_names() {
        let dir = tempfile::tempdir().expect("create directory");
        let write = |file: &str, name: &str, image: &str| {
            let text = format!("metadata: {{name: {name}}}\nspec: {{containers: [{{name: c, image: {image}}}]}}\n");
            std::fs::write(dir.path().join(file), text).expect("write");
        };
        write("a.yaml", "a", "new");
        write("a.yaml.bak", "a", "old");
        write("b.yaml", "b", "other");
        let (pods, rejected) = read_manifests(dir.path(), "n1");
        let image = |pod: &Pod| pod.spec.as_ref()?.containers.first()?.image.clone();
        let found: Vec<_> = pods.iter().map(|it| (it.pod.name(), image(&it.pod).unwrap_or_default())).collect();
        assert_eq!(found, [("a-n1", "old".to_owned()), ("b-n1", "other".to_owned())]);
        assert_eq!(rejected.into_keys().collect::<Vec<_>>(), [dir.path().join("a.yaml")]);
    }

    #[test]
    fn a_copied_uid_is_reported() {
        let dir = tempfile::tempdir().expect("create directory");
        for name in ["a", "b"] {
            let text = format!("metadata: {{name: {name}, uid: u}}\nspec: {{containers: [{{name: c, image: i}}]}}\n");
            std::fs::write(dir.path().join(name), text).expect("write");
        }

        let (pods, rejected) = read_manifests(dir.path(), "n1");
        assert_eq!(pods.iter().map(|it| it.pod.name()).collect::<Vec<_>>(), ["b-n1"]);
        assert_eq!(rejected.into_keys().collect::<Vec<_>>(), [dir.path().join("a")]);
    }

    /// Such pods could not run without the API server, which would also reject their mirror pods.
    #[test]
    fn rejects_references_to_api_objects() {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path().join("a.yaml");
        let read = |container: &str, spec: &str| {
            let text =
                format!("metadata: {{name: a}}\nspec: {{containers: [{{name: c, image: i{container}}}]{spec}}}\n");
            std::fs::write(&path, text).expect("write");
            read_file(&path, "n1").map(drop)
        };
        let volume = |source: &str| format!(", volumes: [{{name: v, {source}}}]");
        for (container, spec, resource) in [
            ("", ", serviceAccountName: x".to_owned(), "serviceaccounts"),
            ("", ", serviceAccount: x".to_owned(), "serviceaccounts"),
            (", envFrom: [{secretRef: {name: x}}]", String::new(), "secrets"),
            (", env: [{name: E, valueFrom: {configMapKeyRef: {name: x, key: k}}}]", String::new(), "configmaps"),
            ("", volume("secret: {secretName: x}"), "secrets"),
            ("", volume("persistentVolumeClaim: {claimName: x}"), "persistentvolumeclaims"),
            (
                "",
                volume("projected: {sources: [{serviceAccountToken: {path: t}}]}"),
                "serviceaccounts (via projected volumes)",
            ),
        ] {
            assert_eq!(read(container, &spec), Err(format!("static pods may not reference {resource}")));
        }
        assert_eq!(read("", &volume("hostPath: {path: /x}")), Ok(()));
    }

    #[test]
    fn a_single_manifest_gets_the_defaults_of_the_api() {
        let file = tempfile::NamedTempFile::new().expect("create file");
        let text = "metadata: {name: a}\nspec: {containers: [{name: c, image: i, resources: {limits: {cpu: 1}}}]}";
        std::fs::write(&file, text).expect("write");
        let pod = read_manifests(file.path(), "n1").0.pop().expect("a pod").pod.to_value();
        assert_eq!(pod["spec"]["containers"][0]["resources"]["requests"]["cpu"], "1");
    }

    #[tokio::test(start_paused = true)]
    async fn follows_a_new_link_and_its_target() {
        let dir = tempfile::tempdir().expect("create directory");
        let target = dir.path().join("target");
        let (sender, mut lists) = mpsc::channel(1);
        tokio::spawn(watch(dir.path().join("manifests"), "n1".to_owned(), sender));
        assert_eq!(lists.recv().await, Some(Vec::new()));

        std::os::unix::fs::symlink(&target, dir.path().join("manifests/a.yaml")).expect("link");
        for name in ["first", "second"] {
            let text = format!("metadata: {{name: {name}}}\nspec: {{containers: [{{name: c, image: i}}]}}");
            std::fs::write(&target, text).expect("write");
            let pods = tokio::time::timeout(READ_INTERVAL * 3, lists.recv()).await.expect(name).expect("a list");
            assert_eq!(pods[0].pod.name(), format!("{name}-n1"));
        }
    }
}
