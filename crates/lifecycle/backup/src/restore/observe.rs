//! Reads what the planners need to know about a running cluster. It changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::Gvr;
use coracle_api_meta::object::ObjectExt as _;
use coracle_client::{Client, DynamicApi, ListParams};
use coracle_json::Value;
use coracle_plan_recreate::last_version;
use coracle_plan_restore::item::{CLAIMS, NAMESPACES, NODES, PODS, VOLUMES, full_name};
use coracle_plan_restore::namespace::{self, Present};
use coracle_plan_restore::volumes::{self, Contents, Options};
use coracle_plan_restore::{CRDS, Disk, Item, Plan, Scope, Selection, Storage, is_derived};
use coracle_storage::objects::Object;
use coracle_volumes::VolumeId;
use jiff::Timestamp;

use super::items_of;
use crate::node::{self, Request};
use crate::{Applications, Backup, LocalVolume, wait};

const TIMESTAMP_BYTES_MAX: u64 = 64;

/// What is restored into a running cluster.
#[derive(Debug, Clone, Copy)]
pub enum Part<'a> {
    /// The objects of this namespace that the cluster lacks, with the cluster-wide objects and the volumes that they need.
    Namespace(&'a str),
    /// The volumes that nodes have lost.
    Volumes,
}

/// What [`Backup::plan`] plans.
#[derive(Debug, Clone, Copy)]
pub struct PlanOptions<'a> {
    /// What is restored.
    pub part: Part<'a>,
    /// The PVCs, as `NAMESPACE/NAME`, that get the backup's data even if newer data has survived. An empty list means all.
    pub prefer_backup: Option<&'a [String]>,
    /// The lost PVCs, as `NAMESPACE/NAME`, that get a copy of another PVC of their namespace, each with that PVC's name.
    pub copy_volumes: &'a [(String, String)],
    /// The file of `--encryption-provider-config`, if the backup's cluster had one.
    pub encryption_config: Option<&'a Path>,
}

impl Backup {
    /// Compares the backup with a running cluster, and returns the steps for [`Self::execute`].
    pub fn plan(&mut self, client: &Client, options: PlanOptions<'_>) -> Result<Plan> {
        let PlanOptions { part, prefer_backup, copy_volumes, encryption_config } = options;
        let contents = self.take_contents(part, prefer_backup, encryption_config)?;
        let seed = uuid::Uuid::new_v4().as_u64_pair().1;
        let options = Options { prefer_backup, copy_volumes, now: Timestamp::now(), seed, ..Options::default() };
        let location = &self.location;
        for (name, _) in copy_volumes {
            let is_selected = match part {
                Part::Namespace(namespace) => name.split('/').next() == Some(namespace),
                Part::Volumes => true,
            };
            let is_saved = contents.items.iter().any(|item| item.collection == CLAIMS && item.key().name == *name);
            ensure!(is_selected && is_saved, "--copy-volume: this restore has no PVC {name}");
        }

        match part {
            Part::Namespace(name) => {
                let selection = self.select(client, &contents, name, false)?;
                Ok(namespace::plan(&selection, &read_present(client, &selection, &contents)?, options))
            }
            Part::Volumes => {
                let has_volumes = !contents.volumes.is_empty() || !contents.container_volumes.is_empty();
                ensure!(has_volumes, "{location} holds no volumes: use a backup that has them");

                let mut plan = volumes::plan(&contents, &read_storage(client, &contents)?, options);
                self.summary
                    .failed
                    .iter()
                    .for_each(|what| plan.report.fail(format!("the backup is incomplete: {what}")));
                Ok(plan)
            }
        }
    }

    /// Selects what belongs with a namespace, which depends on the CRDs that the cluster lacks.
    pub(super) fn select<'a>(
        &self,
        client: &Client,
        contents: &'a Contents,
        namespace: &str,
        has_ended_jobs: bool,
    ) -> Result<Selection<'a>> {
        let mut scope = Scope { has_ended_jobs, ..Scope::default() };
        for crd in contents.items.iter().filter(|item| item.collection == CRDS) {
            if current(client, crd)?.is_none_or(|found| namespace::awaits_objects(&found)) {
                scope.absent_crds.insert(crd.value.name().to_owned());
            }
        }

        let selection = Selection::with_scope(contents, namespace, &scope);
        selection.with_context(|| format!("{} has no namespace {namespace}", self.location))
    }

    pub(super) fn take_contents(
        &mut self,
        part: Part<'_>,
        prefer_backup: Option<&[String]>,
        encryption_config: Option<&Path>,
    ) -> Result<Contents> {
        let (_, mut objects) = self.take_objects(encryption_config)?;
        let mut prefix = String::new();
        if let Part::Namespace(name) = part {
            objects.retain(|object| is_related(object, name));
            prefix = format!("{name}/");
        }
        for name in prefer_backup.into_iter().flatten() {
            let is_known =
                name.starts_with(&prefix) && objects.iter().any(|it| it.collection == CLAIMS && it.name == *name);
            ensure!(is_known, "--prefer-backup: this restore has no PVC {name}: name one as NAMESPACE/NAME");
        }

        let summary = &self.summary;
        Ok(Contents {
            taken: summary.created,
            items: items_of(&objects),
            volumes: summary.volumes.keys().cloned().collect(),
            container_volumes: summary.container_volumes.keys().cloned().collect(),
            has_only_objects: summary.volumes.is_empty() && summary.omitted.is_empty() && summary.is_complete(),
        })
    }
}

/// Returns whether the restore of a namespace may need to read an object.
pub(super) fn is_related(object: &Object, namespace: &str) -> bool {
    object.name.split_once('/').is_none_or(|(own, _)| own == namespace || !is_derived(&object.collection))
}

pub(super) fn api_of(client: &Client, item: &Item) -> DynamicApi {
    DynamicApi::namespaced(client, &item.gvr(), item.value.namespace())
}

/// Returns the object of this name in the cluster.
pub(super) fn current(client: &Client, item: &Item) -> coracle_client::Result<Option<Value>> {
    match wait(api_of(client, item).get(item.value.name())) {
        Err(error) if is_absent(&error) => Ok(None),
        found => Ok(Some(coracle_json::from_slice(&found?)?)),
    }
}

/// Returns the volumes of the node `name`, with the age of each leftover copy of `volumes`. `route` leads to that node.
pub(super) fn read_disk(client: &Client, route: &str, name: &str, volumes: &[LocalVolume]) -> Result<Disk> {
    let inventory = node::remote(client, route).inventory()?;
    let mut disk = Disk { claims_dir: inventory.claims_dir, ..Disk::default() };
    for id in inventory.volumes {
        match id {
            VolumeId::Claim(dir) => _ = disk.dirs.insert(dir, None),
            VolumeId::Container(name) => _ = disk.container_volumes.insert(name),
        }
    }

    for copy in Vec::from_iter(volumes.iter().flat_map(|volume| disk.leftovers(name, volume))) {
        // A copy of unknown age counts as newer than the backup.
        let response = node::call(client, route, &Request::LastWrite { dir: copy.dir.clone() });
        let text = response.and_then(|response| std::io::read_to_string(response.take(TIMESTAMP_BYTES_MAX)));
        disk.dirs.insert(copy.dir, text.ok().and_then(|text| text.parse().ok()));
    }
    Ok(disk)
}

pub(super) fn read_present(client: &Client, selection: &Selection<'_>, contents: &Contents) -> Result<Present> {
    let mut present = Present::default();
    for item in selection.lookups() {
        let found = match current(client, item) {
            // The server has refused only this object, for example because its conversion webhook is down.
            Err(error) if error.status().is_some() => Some(Err(error.to_string())),
            found => found?.map(Ok),
        };
        present.objects.extend(found.map(|found| (item.key(), found)));
    }

    for (collection, gvr) in selection.listings() {
        present.lists.insert(collection, list(client, &gvr)?);
    }
    for item in selection.state().into_iter().filter(|item| !present.objects.contains_key(&item.key())) {
        present.deleted.extend(read_deleted(client, item)?.map(|last| (item.key(), last)));
    }
    present.is_fenced = current(client, &namespace::replace::fence(selection.name()))?.is_some();
    if selection.needs_storage() {
        present.storage = read_storage(client, contents)?;
    }
    Ok(present)
}

/// Returns the last version of an object, if this API server has recorded its deletion.
fn read_deleted(client: &Client, item: &Item) -> Result<Option<Value>> {
    let path = format!("{}?history=true", api_of(client, item).path(item.value.name(), ""));
    let history = match wait(client.get_json(&path)) {
        // The history is turned off, or the CRD is gone too.
        Err(error) if error.status().is_some_and(|status| matches!(status.code, 400 | 404)) => return Ok(None),
        history => history.with_context(|| format!("read the history of {}", item.label()))?,
    };

    let changes = Vec::from_iter(history["changes"].items().iter());
    let is_deleted = changes.last().is_some_and(|last| last["after"].is_null());
    let versions = changes.iter().filter_map(|change| change.get("before"));
    Ok(last_version(versions).filter(|last| is_deleted && last.api_version() == item.value.api_version()).cloned())
}

fn read_storage(client: &Client, contents: &Contents) -> Result<Storage> {
    let list = |plural: &str| list(client, &Gvr::new("", "v1", plural));
    let nodes = list(NODES)?;
    let claims = list(CLAIMS)?.into_iter().map(|claim| (full_name(&claim["metadata"]), claim)).collect();
    // A PV goes after its directory, so in this order a directory without a PV is not one that is being removed.
    let volumes = list(VOLUMES)?;

    // Where a PV exists, it says which directory is in use.
    let saved = contents.items.iter().filter(|item| item.collection == VOLUMES).map(|item| &item.value);
    let by_name = BTreeMap::from_iter(saved.chain(&volumes).map(|volume| (volume.name(), volume)));
    let local = Vec::from_iter(by_name.into_values().filter_map(LocalVolume::of));

    let disk_of = |node: &Value| {
        let is_ready =
            node["status"]["conditions"].items().iter().any(|it| it["type"] == "Ready" && it["status"] == "True");
        ensure!(is_ready, "it is not Ready: start it, or delete its Node if it is lost");
        let directory = node.at(&["metadata", "annotations", coracle_provisioner::DIRECTORY_ANNOTATION]);
        ensure!(directory.is_some(), "it has no local-path volumes");
        read_disk(client, node.name(), node.name(), &local)
    };
    let disks = nodes.iter().map(|node| (node.name().to_owned(), disk_of(node).map_err(|error| format!("{error:#}"))));
    Ok(Storage {
        claims,
        volumes,
        disks: disks.collect(),
        nodes,
        namespaces: list(NAMESPACES)?,
        pods: list(PODS)?,
        workloads: read_workloads(client, contents)?,
    })
}

/// Lists the built-in workloads, and the kinds of custom resources that own something in the backup.
fn read_workloads(client: &Client, contents: &Contents) -> Result<Vec<Value>> {
    let mut workloads = Vec::new();
    for (group, plural) in Applications::RESOURCES.into_iter().filter(|(_, it)| ![PODS, CLAIMS].contains(it)) {
        workloads.extend(list(client, &Gvr::new(group, "v1", plural))?);
    }

    let references = contents.items.iter().flat_map(|item| coracle_plan_recreate::owners::references(&item.value));
    let kinds = BTreeSet::from_iter(references.map(Value::kind));
    let owners = contents.items.iter().filter(|item| kinds.contains(item.value.kind()));
    for (collection, item) in BTreeMap::from_iter(owners.map(|item| (&item.collection, item))) {
        if coracle_plan_recreate::is_custom(collection) {
            // Its conversion webhook may wait for this restore. The backup's version then has to do.
            workloads.extend(list(client, &item.gvr()).into_iter().flatten());
        }
    }
    Ok(workloads)
}

/// Lists a resource in all namespaces. One whose CRD is missing has no objects.
fn list(client: &Client, gvr: &Gvr) -> Result<Vec<Value>> {
    match wait(DynamicApi::all(client, gvr).list(&ListParams::default())) {
        Err(error) if is_absent(&error) => Ok(Vec::new()),
        listed => listed.with_context(|| format!("list {}", gvr.resource)),
    }
}

fn is_absent(error: &coracle_client::Error) -> bool {
    error.status().is_some_and(|status| status.code == 404)
}
