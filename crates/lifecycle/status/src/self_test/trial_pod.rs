//! The pod with which an upgrade or `coracle status` proves that the node can start one. It mounts this binary, so it needs no registry.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_api_meta::Gvr;
use coracle_client::{Client, DynamicApi, ListParams};
use coracle_cri::ImageService;
use coracle_image::{ImageStore, NewContent, NewFile, ProcessConfig, Temporary};
use coracle_json::{Value, json};
use coracle_kubelet::Pods;
use coracle_selinux::policy;
use tokio::runtime::Handle;

/// Of the files that it needs in the image store.
const FILE_NAME: &str = "coracle-trial";
const NAMESPACE: &str = "kube-system";
const LIST_TIME_MAX: Duration = Duration::from_secs(60);

/// A pod of the node's own, which is not in the API.
pub struct TrialPod {
    /// Of the pod and its image.
    pub name: &'static str,
    /// The name of the Node.
    pub node_name: String,
    /// The program that the pod runs.
    pub binary: PathBuf,
    /// Whether the cluster has `--network cni`.
    pub has_cni_network: bool,
    /// Where add-ons configure their plugins, if those run.
    pub cni_conf_dir: Option<PathBuf>,
    /// Lists NetworkPolicies.
    pub client: Client,
    /// A runtime in another process gets images only from registries.
    pub has_remote_runtime: bool,
    /// The images of the built-in runtime.
    pub store: ImageStore,
    /// The images of the runtime that runs the pods.
    pub images: Arc<dyn ImageService>,
    /// Runs the asynchronous calls.
    pub runtime: Handle,
}

impl TrialPod {
    /// Runs the pod to its end, and removes it. Blocks.
    pub fn run(&self, pods: &Pods, time_max: Duration) -> Result<()> {
        let _context = self.runtime.enter();
        let (mut files, env) = coracle_demo::image::contents(&self.binary)?;
        let _copies = self.copy_for_selinux(&mut files)?;
        let run = |image: &str| self.runtime.block_on(pods.run_once(self.manifest(image, &files, &env), time_max));
        if self.has_remote_runtime {
            return Ok(run(&self.present_image(files.len() == 1)?)?);
        }

        let store = &self.store;
        let name = format!("localhost/{}:trial", self.name);
        let content = NewFile { path: FILE_NAME.to_owned(), mode: 0o755, content: NewContent::Folder };
        let image = store.import_single_layer(&name, &[content], ProcessConfig::default()).context("make its image")?;
        let result = run(&name);
        if let Err(error) = store.remove(&image.id.to_string()) {
            tracing::warn!(%error, "failed to remove the image {name}");
        }
        Ok(result?)
    }

    /// SELinux lets no container run the host's programs, so this replaces them with copies that have a container's label.
    fn copy_for_selinux(&self, files: &mut [NewFile]) -> Result<Vec<Temporary>> {
        let labels = coracle_selinux::is_enabled().then(policy::contexts).flatten();
        let Some(labels) = labels.filter(|labels| policy::check(labels).is_ok()) else { return Ok(Vec::new()) };

        let mut copies = Vec::new();
        for file in files {
            let NewContent::CopyOf(source) = &mut file.content else { continue };
            let copy = self.store.temporary(FILE_NAME);
            std::fs::copy(&*source, copy.path()).with_context(|| format!("copy {}", source.display()))?;
            coracle_selinux::files::set_label(copy.path(), &labels.shared_file())?;
            *source = std::path::absolute(copy.path())?;
            copies.push(copy);
        }
        Ok(copies)
    }

    /// Prefers the runtime's sandbox image. A binary that is not static could load code from a tenant's image.
    fn present_image(&self, is_static: bool) -> Result<String> {
        let images = self.runtime.block_on(self.images.list_images())?;
        let usable = images.into_iter().filter(|image| !image.repo_tags.is_empty() && (image.pinned || is_static));
        let best = usable.min_by_key(|image| (!image.pinned, image.size));
        best.and_then(|mut image| image.repo_tags.pop()).context("the container runtime has no sandbox image yet")
    }

    /// A CNI plugin may reject a pod that is not in the API, and a NetworkPolicy of its namespace waits for its labels.
    fn needs_host_network(&self) -> bool {
        let policies = Gvr::new("networking.k8s.io", "v1", "networkpolicies");
        let api = DynamicApi::namespaced(&self.client, &policies, NAMESPACE);
        let listed = async { tokio::time::timeout(LIST_TIME_MAX, api.list(&ListParams::default())).await };
        self.has_cni_network
            || self.cni_conf_dir.as_deref().is_some_and(coracle_network::cni::chain::has_add_ons)
            || !matches!(self.runtime.block_on(listed), Ok(Ok(policies)) if policies.is_empty())
    }

    fn manifest(&self, image: &str, files: &[NewFile], env: &[String]) -> Value {
        let mut volumes = Vec::new();
        let mut mounts = Vec::new();
        for (index, file) in files.iter().enumerate() {
            let NewContent::CopyOf(source) = &file.content else { continue };
            let name = format!("file-{index}");
            volumes
                .push(json!({"name": name.as_str(), "hostPath": {"path": source.to_string_lossy(), "type": "File"}}));
            mounts.push(json!({"name": name, "mountPath": format!("/{}", file.path), "readOnly": true}));
        }

        let pairs = env.iter().filter_map(|pair| pair.split_once('='));
        let env: Vec<Value> = pairs.map(|(name, value)| json!({"name": name, "value": value})).collect();
        let container = json!({
            "name": "version", "image": image, "imagePullPolicy": "Never", "command": ["/coracle", "version"],
            "env": env, "volumeMounts": mounts, "terminationMessagePolicy": "FallbackToLogsOnError",
            "securityContext": {"runAsUser": 0, "seccompProfile": {"type": "RuntimeDefault"}},
        });
        json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": self.name, "namespace": NAMESPACE, "uid": uuid::Uuid::new_v4().to_string()},
            "spec": {
                "nodeName": self.node_name.as_str(), "hostNetwork": self.needs_host_network(), "restartPolicy": "Never",
                "terminationGracePeriodSeconds": 1, "containers": [container], "volumes": volumes,
            },
        })
    }
}
