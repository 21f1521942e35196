//! The objects that each command line starts from, in an API server without controllers.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::Path;

use anyhow::{Context as _, Result};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::{DeleteParams, DynamicApi, ListParams, Patch, PatchParams, WriteParams};
use coracle_json::json;
use coracle_kubectl::{Connection, Discovery, Flags, manifest};

/// What the cases write, beside the kinds of `objects.yaml`.
const OTHER_KINDS: &str = "ClusterRole ClusterRoleBinding HorizontalPodAutoscaler Ingress Job PodDisruptionBudget PriorityClass ResourceQuota Role";

pub struct Objects {
    connection: Connection,
    discovery: Discovery,
    initial: Vec<Value>,
    /// All kinds that the cases write, the most recently written first.
    kinds: Vec<String>,
    /// As the server had them after the last reset, and its revision then.
    stored: BTreeMap<String, Value>,
    revision: usize,
}

fn key(object: &Value) -> String {
    format!("{} {}", object.kind(), object.object_key())
}

impl Objects {
    /// Creates the objects, and writes the manifests of those named `a` and `b` to `KIND/all/` in `dir`.
    pub async fn create(kubeconfig: &Path, dir: &Path) -> Result<Self> {
        let connection = Connection::open(&Flags {
            kubeconfig: Some(kubeconfig.into()),
            context: None,
            data_dir: None,
            namespace: None,
        })?;
        let (request, _) = coracle_pki::new_request("ann", &[], &[])?;
        let request = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, request);
        let text =
            std::fs::read_to_string(format!("{}/objects.yaml", super::oracle::DIR))?.replace("REQUEST", &request);

        let mut initial = Vec::new();
        for document in manifest::parse(&text, "objects.yaml")? {
            let text = document.object.to_string();
            if !text.contains("NAME") {
                initial.push(document.object);
                continue;
            }
            let all = dir.join(document.object.kind().to_lowercase()).join("all");
            std::fs::create_dir_all(&all)?;
            std::fs::write(all.join("Kustomization"), "resources: [a.json, b.json]")?;
            for (name, tier) in [("a", "front"), ("b", "back")] {
                let mut object: Value = coracle_json::from_str(&text.replace("NAME", name))?;
                object["metadata"]["labels"]["tier"] = tier.into();
                std::fs::write(all.join(format!("{name}.json")), object.to_string())?;
                initial.push(object);
            }
        }

        let discovery = Discovery::load(&connection.client).await?;
        let kinds: BTreeSet<&str> = initial.iter().map(|object| object.kind()).chain(OTHER_KINDS.split(' ')).collect();
        let kinds = kinds.into_iter().map(str::to_owned).collect();
        let mut objects = Self { connection, discovery, initial, kinds, stored: BTreeMap::new(), revision: 0 };
        for object in objects.initial.clone() {
            objects.put(object).await?;
        }
        objects.stored = objects.list(usize::MAX).await?;
        objects.revision = objects.current_revision().await?;
        Ok(objects)
    }

    /// Describes what has changed, and takes it back.
    pub async fn reset(&mut self) -> Result<String> {
        let writes = self.current_revision().await? - self.revision;
        if writes == 0 {
            return Ok(String::new());
        }

        let mut current = self.list(writes).await?;
        let mut changes = String::new();
        for name in self.stored.keys().filter(|name| !current.contains_key(*name)) {
            changes += &format!("deleted {name}\n");
        }
        for (name, object) in current.extract_if(.., |name, object| self.stored.get(name) != Some(object)) {
            let is_same = self.stored.get(&name).is_some_and(|old| old.uid() == object.uid());
            changes += &format!(
                "{} {name}\n{}",
                if is_same { "changed" } else { "created" },
                coracle_kubectl::to_yaml(&object)
            );
            self.remove(&object).await?;
        }

        self.stored = current;
        let mut replaced = HashSet::new();
        for object in self.initial.clone() {
            // A dependent needs its owner's new UID.
            if owner(&object).is_some_and(|owner| replaced.contains(&owner))
                && self.stored.remove(&key(&object)).is_some()
            {
                self.remove(&object).await?;
            }
            if !self.stored.contains_key(&key(&object)) {
                replaced.insert(key(&object));
                self.put(object).await?;
            }
        }
        self.revision = self.current_revision().await?;
        Ok(changes)
    }

    async fn current_revision(&self) -> Result<usize> {
        Ok(self.connection.client.get_json("/api/v1/podtemplates").await?.resource_version().parse()?)
    }

    fn api(&self, kind: &str, namespace: &str) -> Result<DynamicApi> {
        Ok(self.discovery.find(kind)?.api(&self.connection.client, namespace))
    }

    /// Returns all objects. Each changed one explains a write, so the kinds that are left once all are explained are not read.
    async fn list(&mut self, mut writes: usize) -> Result<BTreeMap<String, Value>> {
        let mut all = self.stored.clone();
        for index in 0..self.kinds.len() {
            if writes == 0 {
                break;
            }

            let kind = &self.kinds[index];
            let mut old: BTreeMap<String, Value> = all.extract_if(.., |_, object| object.kind() == kind).collect();
            let own = ListParams::default().labels("!kubernetes.io/bootstrapping,provider!=kubernetes");
            let mut changed = 0;
            for object in self.api(kind, "")?.list(&own).await? {
                if !object.namespace().starts_with("kube-") {
                    changed += usize::from(old.remove(&key(&object)).as_ref() != Some(&object));
                    all.insert(key(&object), object);
                }
            }

            changed += old.len();
            writes = writes.saturating_sub(changed);
            if changed > 0 {
                self.kinds[..=index].rotate_right(1);
            }
        }
        Ok(all)
    }

    async fn put(&mut self, mut object: Value) -> Result<()> {
        if let Some(owner) = owner(&object) {
            object["metadata"]["ownerReferences"][0]["uid"] = self.stored[&owner].uid().into();
        }
        let api = self.api(object.kind(), object.namespace())?;
        let write = WriteParams { field_manager: "test".to_owned(), ..WriteParams::default() };
        let mut stored = api.create(object.to_string().into(), &write).await.with_context(|| key(&object))?;
        if let Some(status) = object.get("status") {
            stored = api
                .patch(
                    object.name(),
                    "status",
                    &Patch::Merge(json!({"status": status})),
                    &PatchParams { write, force: false },
                )
                .await?;
        }
        self.stored.insert(key(&object), coracle_json::from_slice(&stored)?);
        Ok(())
    }

    /// No controller is there to remove finalizers.
    async fn remove(&self, object: &Value) -> Result<()> {
        let api = self.api(object.kind(), object.namespace())?;
        let name = object.name();
        api.delete(name, &DeleteParams::default().grace(0).propagation("Background")).await?;
        let finalized = if object.kind() == "Namespace" {
            let bare = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
            api.update(name, "finalize", bare.to_string().into(), &WriteParams::default()).await
        } else {
            api.patch(name, "", &Patch::Merge(json!({"metadata": {"finalizers": null}})), &PatchParams::default()).await
        };
        finalized.err().filter(|error| !error.is_not_found()).map_or(Ok(()), |error| Err(error.into()))
    }
}

fn owner(object: &Value) -> Option<String> {
    let owner = object["metadata"]["ownerReferences"].items().first()?;
    Some(format!("{} {}/{}", owner.kind(), object.namespace(), owner.str_at(&["name"])))
}
