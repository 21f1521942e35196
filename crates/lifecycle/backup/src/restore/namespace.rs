//! Restores one namespace into a running cluster. It creates what is missing, and changes nothing that exists.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use coracle_api_meta::Gvr;
use coracle_api_meta::object::ObjectExt as _;
use coracle_client::{Client, DynamicApi, Patch, PatchParams, WriteParams};
use coracle_json::{Value, json};
use coracle_storage::objects::Object;

use super::staging::Staging;
use super::{Target, parse, recreate, remove};
use crate::archive::Section;
use crate::volumes::{self, LocalVolume};
use crate::wire::printable;
use crate::{Backup, wait};

const CRDS: &str = "apiextensions.k8s.io/customresourcedefinitions";
const CLAIMS: &str = "persistentvolumeclaims";
const VOLUMES: &str = "persistentvolumes";
/// How long a new CRD may take until its resource is served.
const ESTABLISH_POLLS_MAX: u32 = 300;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The outcome of [`Backup::restore_namespace`].
#[derive(Debug, Default)]
pub struct NamespaceReport {
    /// How many objects were created.
    pub created: usize,
    /// How many existed, and were left as they are.
    pub existing: usize,
    /// How many volumes got their data back.
    pub volumes: usize,
    /// What the user must know.
    pub notes: Vec<String>,
    /// The objects that the API server rejected, each with its reason.
    pub failures: Vec<String>,
}

/// An object of the backup.
#[derive(Clone)]
struct Item {
    collection: String,
    value: Value,
}

impl Item {
    fn of(object: &Object) -> Result<Self> {
        Ok(Self { collection: object.collection.clone(), value: parse(object)? })
    }

    fn api(&self, client: &Client) -> DynamicApi {
        let (group, version) = self.value.api_version().split_once('/').unwrap_or(("", self.value.api_version()));
        let plural = self.collection.rsplit('/').next().unwrap_or_default();
        DynamicApi::namespaced(client, &Gvr::new(group, version, plural), self.value.namespace())
    }

    /// Returns the object of this name in the cluster.
    fn current(&self, client: &Client) -> Result<Option<Value>> {
        match wait(self.api(client).get(self.value.name())) {
            Ok(bytes) => Ok(Some(coracle_json::from_slice(&bytes)?)),
            Err(error) if error.status().is_some_and(|status| status.code == 404) => Ok(None),
            Err(error) => Err(anyhow!(error.with_causes())),
        }
    }

    fn label(&self) -> String {
        format!("{} {}", self.value.kind(), self.value.name())
    }
}

struct Restore<'a> {
    client: &'a Client,
    objects: &'a [Object],
    report: NamespaceReport,
    /// The UIDs in the cluster, by those in the backup.
    uids: BTreeMap<String, String>,
    /// The PersistentVolumes to create, by the name of their PVC.
    volumes: BTreeMap<String, Item>,
    /// Those of them that get their data from the backup.
    unclaimed: BTreeMap<String, Item>,
}

impl Backup {
    /// Creates the objects of a namespace that the cluster lacks, with the CRDs and volumes that they need. The
    /// volumes go to the target's node. It can be repeated.
    pub fn restore_namespace(mut self, name: &str, client: &Client, target: Target<'_>) -> Result<NamespaceReport> {
        let (_, objects) = self.take_objects(target.encryption_config)?;
        let (report, uids, volumes, unclaimed) = Default::default();
        let mut restore = Restore { client, objects: &objects, report, uids, volumes, unclaimed };
        let namespace = restore.find("namespaces", name)?;
        let namespace = namespace.with_context(|| format!("{} has no namespace {name}", self.location))?;
        let is_terminating =
            namespace.current(client)?.is_some_and(|it| it["metadata"].get("deletionTimestamp").is_some());
        ensure!(!is_terminating, "namespace {name} is being deleted: wait until it is gone");
        let prefix = format!("{name}/");
        let items = objects.iter().filter(|object| object.name.starts_with(&prefix)).map(Item::of);
        let mut items = items.collect::<Result<Vec<_>>>()?;
        items.retain(|item| recreate::is_restored(&item.collection, &item.value));
        items.sort_by_key(|item| recreate::rank(&item.collection));
        let mut wanted = BTreeMap::new();
        for claim in items.iter_mut().filter(|item| item.collection == CLAIMS) {
            wanted.extend(restore.plan_volume(claim, &self, target)?);
        }
        let restored = restore.unpack(&self, wanted, target).and_then(|()| restore.create_all(&namespace, &items));
        let discarded = restore.discard_unclaimed();
        restored.and(discarded).map(|()| restore.report)
    }
}

impl Restore<'_> {
    fn create_all(&mut self, namespace: &Item, items: &[Item]) -> Result<()> {
        self.create(namespace).with_context(|| format!("create {}", namespace.label()))?;
        let mut created = Vec::new();
        for item in items {
            match self.create_with_needs(item) {
                Ok(is_new) => created.extend(is_new.then_some(item)),
                // Its workload would make an empty one in its place.
                Err(error) if item.collection == CLAIMS => {
                    return Err(error.context(format!("create {}", item.label())));
                }
                Err(error) => self.report.failures.push(printable(&format!("{}: {error:#}", item.label()))),
            }
        }
        created.into_iter().for_each(|item| self.set_owners(item));
        Ok(())
    }

    /// Removes the volumes whose PVC could not be created, so that the next attempt leaves no second copy.
    fn discard_unclaimed(&self) -> Result<()> {
        for (claim, volume) in &self.unclaimed {
            // A create whose response was lost may have succeeded.
            let value = json!({"apiVersion": "v1", "metadata": {"name": claim, "namespace": volume.value["spec"]["claimRef"]["namespace"]}});
            let current = Item { collection: CLAIMS.to_owned(), value }.current(self.client)?;
            if current.is_some_and(|claim| claim["spec"]["volumeName"] == volume.value.name()) {
                continue;
            }
            coracle_host::fs::remove_all(volume.value.str_at(&["spec", "local", "path"]).as_ref())?;
            if volume.current(self.client)?.is_some() {
                wait(volume.api(self.client).delete(volume.value.name(), &Default::default()))?;
            }
        }
        Ok(())
    }

    fn find(&self, collection: &str, name: &str) -> Result<Option<Item>> {
        self.objects
            .iter()
            .find(|object| object.collection == collection && object.name == name)
            .map(Item::of)
            .transpose()
    }

    /// Decides which PersistentVolume a missing PVC gets. Returns the volume to unpack, by its name in the backup.
    fn plan_volume(
        &mut self,
        claim: &mut Item,
        backup: &Backup,
        target: Target<'_>,
    ) -> Result<Option<(String, LocalVolume)>> {
        let (name, bound_to) = (claim.value.name().to_owned(), claim.value.str_at(&["spec", "volumeName"]).to_owned());
        let is_own = |volume: &Item| volume.value.str_at(&["spec", "claimRef", "uid"]) == claim.value.uid();
        let Some(mut volume) = self.find(VOLUMES, &bound_to)?.filter(is_own) else { return Ok(None) };
        let local = LocalVolume::of(&volume.value).filter(|_| backup.summary.volumes.contains_key(&bound_to));
        if claim.current(self.client)?.is_some() {
            self.report.notes.extend(local.map(|_| format!("PVC {name} exists, so it keeps its present data")));
            return Ok(None);
        }
        if let Some(local) = local {
            if local.node != target.node_name {
                let (from, to) = (&local.node, target.node_name);
                let note =
                    format!("PVC {name} moves from node {from} to {to}: its pods start only if they may run there");
                self.report.notes.push(note);
            }
            // The old PersistentVolume and its directory may still exist.
            let new_name = format!("pvc-{}", uuid::Uuid::new_v4());
            let dir = local.dir.replacen(&local.name, &new_name, 1);
            volume.value.set_meta("name", new_name.as_str());
            volumes::move_to(&mut volume.value, &target.data_dir.volumes().join(&dir), target.node_name);
            claim.value["spec"]["volumeName"] = json!(new_name);
            self.unclaimed.insert(name.clone(), volume.clone());
            self.volumes.insert(name, volume);
            return Ok(Some((bound_to, LocalVolume { name: new_name, dir, ..local })));
        }
        // The policy may have changed since the backup.
        let current = volume.current(self.client)?;
        let is_retained =
            current.as_ref().unwrap_or(&volume.value)["spec"]["persistentVolumeReclaimPolicy"] == "Retain";
        if !is_retained {
            remove(&mut claim.value, "/spec", &["volumeName"]);
            self.report.notes.push(format!("PVC {name}: its data is not in the backup, so it gets an empty volume"));
        } else if current.is_some() {
            let remedy = "if that is Released, remove `spec.claimRef.uid` from it";
            self.report.notes.push(format!("PVC {name} waits for the retained PersistentVolume {bound_to}: {remedy}"));
        } else {
            self.volumes.insert(name, volume);
        }
        Ok(None)
    }

    fn unpack(&mut self, backup: &Backup, wanted: BTreeMap<String, LocalVolume>, target: Target<'_>) -> Result<()> {
        if wanted.is_empty() {
            return Ok(());
        }
        let value = json!({"apiVersion": "v1", "metadata": {"name": target.node_name}});
        let has_node = Item { collection: "nodes".to_owned(), value }.current(self.client)?.is_some();
        ensure!(has_node, "the volumes go to this machine, which is no node: run this on a control plane that is one");
        self.report.volumes = wanted.len();
        let staging = Staging::begin(&target.data_dir.volumes(), wanted, &backup.summary)?;
        backup.read_again(&mut |section, body| match section {
            Section::Volume { name } => staging.unpack(&name, body, &mut self.report.notes),
            _ => Ok(()),
        })?;
        staging.commit()
    }

    /// Like [`Self::create`], after the object's PersistentVolume or CRD.
    fn create_with_needs(&mut self, item: &Item) -> Result<bool> {
        if let Some(volume) = (item.collection == CLAIMS).then(|| self.volumes.remove(item.value.name())).flatten() {
            self.create(&volume)?;
        }
        let (group, plural) = item.collection.split_once('/').unwrap_or_default();
        if let Some(definition) = self.find(CRDS, &format!("{plural}.{group}"))?
            && !self.uids.contains_key(definition.value.uid())
        {
            self.create(&definition).context("create its CRD")?;
            let params = coracle_client::ListParams { limit: 1, ..Default::default() };
            for _ in (0..ESTABLISH_POLLS_MAX).take_while(|_| wait(item.api(self.client).list_page(&params)).is_err()) {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        self.create(item)
    }

    /// Creates an object unless it exists. Returns whether it is new.
    fn create(&mut self, item: &Item) -> Result<bool> {
        let (api, mut object) = (item.api(self.client), item.value.clone());
        recreate::strip(&item.collection, &mut object);
        let send = |object: &Value| wait(api.create(object.to_string().into_bytes(), &WriteParams::default()));
        let (mut current, mut is_new) = (item.current(self.client)?, false);
        if current.is_none() {
            let mut result = send(&object);
            if item.collection == "services" && result.as_ref().is_err_and(|error| !error.is_already_exists()) {
                recreate::release_addresses(&mut object);
                result = send(&object);
                self.report
                    .notes
                    .extend(result.is_ok().then(|| format!("{} has new addresses and node ports", item.label())));
            }
            (current, is_new) = match result {
                Ok(bytes) => (Some(coracle_json::from_slice(&bytes)?), true),
                // A controller was quicker.
                Err(error) if error.is_already_exists() => (item.current(self.client)?, false),
                Err(error) => return Err(anyhow!(error.with_causes())),
            };
        }
        self.uids.extend(current.map(|current| (item.value.uid().to_owned(), current.uid().to_owned())));
        *(if is_new { &mut self.report.created } else { &mut self.report.existing }) += 1;
        Ok(is_new)
    }

    /// An owner that was not restored is dropped, or the garbage collector would delete the object.
    fn set_owners(&mut self, item: &Item) {
        let renew = |owner: &Value| {
            let mut owner = owner.clone();
            owner["uid"] = json!(self.uids.get(owner["uid"].as_str()?)?);
            Some(owner)
        };
        let owners: Vec<Value> =
            item.value["metadata"]["ownerReferences"].as_array().into_iter().flatten().filter_map(renew).collect();
        if owners.is_empty() {
            return;
        }
        let patch = Patch::Merge(json!({"metadata": {"ownerReferences": owners}}));
        match wait(item.api(self.client).patch(item.value.name(), "", &patch, &PatchParams::default())) {
            Err(error) if !error.is_not_found() => {
                self.report.failures.push(printable(&format!(
                    "{}: set its owners: {}",
                    item.label(),
                    error.with_causes()
                )));
            }
            _ => {}
        }
    }
}
