//! Gives the PVCs of a running cluster their PVs and their data.
//!
//! A PV is created before its data is sent. Its pods cannot start until the directory appears, which it does whole, and
//! a restore that is repeated finds the PV and sends what is still missing.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use coracle_api_meta::object::ObjectExt as _;
use coracle_client::Client;
use coracle_json::{Value, json};
use coracle_storage::objects::Object;
use coracle_well_known::names::VOLUME_MOVE;

use super::claims::{Action, Disk, Saved, Storage};
use super::item::{Item, list, wait_until};
use super::placement::{Choice, Problem, place};
use super::transfer::Delivery;
use super::{CLAIMS, NODES, PODS, Report, VOLUMES, elements, full_name, parse, parse_all, recreate};
use crate::Backup;
use crate::node::remote;
use crate::volumes::{self, LocalVolume};

const WORKLOADS: [&str; 7] =
    [PODS, CLAIMS, "apps/statefulsets", "apps/deployments", "replicationcontrollers", "batch/jobs", "batch/cronjobs"];

/// What the user has asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// PVs for the PVCs that are about to be created.
    Namespace { prefer_backup: bool },
    /// The data of the PVCs that exist, on other nodes if theirs were deleted.
    LostVolumes,
}

/// What the PVCs need to know, by their `NAMESPACE/NAME`.
#[derive(Default)]
pub(super) struct Bindings {
    /// The name of the PV, or `None` for a new one.
    pub volume_names: BTreeMap<String, Option<String>>,
    /// The PVs that this restore has created, and that hold nothing but a copy from the backup.
    pub copies: BTreeMap<String, Item>,
    /// Those that must not be created, because they have no PV.
    pub failed: Vec<String>,
}

struct Refill<'a> {
    backup: &'a Backup,
    client: &'a Client,
    storage: &'a Storage,
    purpose: Purpose,
    choices: BTreeMap<String, Choice>,
    deliveries: Vec<Delivery>,
    bindings: Bindings,
    report: &'a mut Report,
}

impl Backup {
    /// Sends each volume that its node has lost back there, or to another node if its own was deleted. A volume that
    /// exists is left alone, so this can be repeated.
    pub fn restore_volumes(
        &mut self,
        client: &Client,
        encryption_config: Option<&Path>,
        report: &mut Report,
    ) -> Result<()> {
        let has_volumes = !self.summary.volumes.is_empty() || !self.summary.container_volumes.is_empty();
        ensure!(has_volumes, "{} holds no volumes: it takes a backup with --volumes", self.location);
        self.summary.failed.iter().for_each(|what| report.fail(format!("the backup is incomplete: {what}")));

        let (_, objects) = self.take_objects(encryption_config)?;
        self.refill(client, &objects, parse_all(&objects, CLAIMS)?, Purpose::LostVolumes, report).map(drop)
    }

    pub(super) fn refill(
        &self,
        client: &Client,
        objects: &[Object],
        claims: Vec<Value>,
        purpose: Purpose,
        report: &mut Report,
    ) -> Result<Bindings> {
        let mut saved = self.with_volumes(claims, objects)?;
        if saved.is_empty() && purpose != Purpose::LostVolumes {
            return Ok(Bindings::default());
        }

        let nodes = list(client, NODES, "Node")?;
        let storage = read_storage(client, &nodes)?;
        if purpose == Purpose::LostVolumes {
            let is_deleted = |saved: &mut Saved| !storage.claims.contains_key(&full_name(&saved.claim["metadata"]));
            for Saved { claim, has_data, .. } in saved.extract_if(.., is_deleted) {
                let name = full_name(&claim["metadata"]);
                let text = format!("PVC {name} does not exist: --namespace creates it again");
                if has_data { report.lose(text) } else { report.note(text) }
            }
        }

        let prefer_backup = purpose == Purpose::Namespace { prefer_backup: true };
        let plan = Vec::from_iter(saved.iter().map(|saved| (saved, storage.decide(saved, prefer_backup))));
        let choices = choose_nodes(client, &storage, nodes, objects, &plan)?;
        let bindings = Bindings::default();
        let mut refill = Refill {
            backup: self,
            client,
            storage: &storage,
            purpose,
            choices,
            deliveries: Vec::new(),
            bindings,
            report,
        };
        for (saved, action) in &plan {
            let key = full_name(&saved.claim["metadata"]);
            if let Err(error) = refill.prepare(&key, saved, action) {
                refill.report.fail(format!("{}: {error:#}", refill.label(saved)));
                refill.bindings.failed.push(key);
            }
        }
        if purpose == Purpose::LostVolumes {
            refill.prepare_container_volumes();
        }
        refill.send()
    }

    /// Returns those PVCs that were bound, each with its PV.
    fn with_volumes(&self, claims: Vec<Value>, objects: &[Object]) -> Result<Vec<Saved>> {
        let volumes = parse_all(objects, VOLUMES)?;
        let by_name = BTreeMap::from_iter(volumes.iter().map(|volume| (volume.name(), volume)));
        let with_volume = |claim: Value| {
            let volume = *by_name.get(claim.str_at(&["spec", "volumeName"]))?;
            let has_data = self.summary.volumes.contains_key(volume.name()) && LocalVolume::of(volume).is_some();
            // Any user can name the PV of another in a PVC.
            let is_own = volume.str_at(&["spec", "claimRef", "uid"]) == claim.uid();
            is_own.then(|| Saved { claim, volume: volume.clone(), has_data })
        };
        Ok(claims.into_iter().filter_map(with_volume).collect())
    }
}

impl Refill<'_> {
    fn label(&self, saved: &Saved) -> String {
        match self.purpose {
            Purpose::Namespace { .. } => format!("PVC {}", saved.claim.name()),
            Purpose::LostVolumes => format!("PVC {}", full_name(&saved.claim["metadata"])),
        }
    }

    fn prepare(&mut self, key: &str, saved: &Saved, action: &Action<'_>) -> Result<()> {
        let label = self.label(saved);
        let volume = match *action {
            Action::Nothing => return Ok(()),
            Action::Superseded if recreate::is_for_pod(&saved.claim) => {
                self.report.lose(format!("{label} is left out: it belonged to a pod that was replaced"));
                return Ok(());
            }
            Action::Superseded => {
                bail!("it was created again after the backup: to get the old data, delete it and its workload")
            }
            Action::Empty => {
                self.report_new_volume(saved);
                self.bindings.volume_names.insert(key.to_owned(), None);
                return Ok(());
            }
            Action::Keep(volume) => volume.clone(),
            Action::Move { claim, volume } => self.move_volume(key, saved, claim, volume)?,
            Action::Rebind(volume) => {
                let owner = json!({"namespace": saved.claim.namespace(), "name": saved.claim.name(), "uid": null, "resourceVersion": null});
                let patch = json!({"metadata": {"uid": volume.uid()}, "spec": {"claimRef": owner}});
                Item::new(VOLUMES, volume.clone()).patch(self.client, "", patch)?.context("its PV was just deleted")?
            }
            Action::Adopt => self.create(saved.volume.clone(), None)?,
            Action::Unpack => {
                // The old PV and its directory may still exist.
                let volume = self.relocated(key, saved, &saved.volume, &format!("pvc-{}", uuid::Uuid::new_v4()))?;
                let created = self.create(volume, None)?;
                self.bindings.copies.insert(key.to_owned(), Item::new(VOLUMES, created.clone()));
                created
            }
        };
        self.bindings.volume_names.insert(key.to_owned(), Some(volume.name().to_owned()));

        let missing = LocalVolume::of(&volume).filter(|local| !self.storage.has_directory(local));
        if let Some(local) = &missing
            && let Some((node, dir)) = self.storage.find_copy(local)
        {
            self.report.fail(format!("{label}: {}", local.describe_copy(node, dir)));
            return Ok(());
        }

        self.name_other_copies(&label, &volume);

        match missing {
            Some(local) if saved.has_data => {
                if matches!(action, Action::Keep(_)) && disk_of(self.storage, &local.node).is_ok() {
                    let remedy = "delete its pods that are running, which still have the lost one mounted";
                    self.report.note(format!("{label} has lost its directory: afterwards, {remedy}"));
                }
                if volumes::has_move(&volume) && disk_of(self.storage, &local.node).is_ok() {
                    self.end_move(volume)?;
                }
                self.deliveries.push(Delivery::of_claim(saved.volume.name(), &local));
            }
            Some(local) => self
                .report
                .note(format!("{label}: its data is not in the backup, so its pods wait for node {}", local.node)),
            None if self.storage.claims.contains_key(key) => {
                self.report.note(format!("{label} exists, so it keeps its present data"))
            }
            None => self
                .report
                .note(format!("{label} gets the data that has survived in PersistentVolume {}", volume.name())),
        }
        Ok(())
    }

    /// `--from` may have unpacked older data, while the node to which the volume had moved was out of reach.
    fn name_other_copies(&mut self, label: &str, volume: &Value) {
        let Some(local) = LocalVolume::of(volume).filter(|_| !volumes::has_move(volume)) else { return };
        for (node, disk) in self.storage.disks.iter().filter(|(node, _)| **node != local.node) {
            if let Some(dir) = disk.as_ref().ok().and_then(|disk| local.copies_among(&disk.volumes).pop()) {
                let remedy = "see \"Restoring an earlier backup\" in the manual";
                self.report
                    .note(format!("{label} also has the copy {dir} on node {node}, which may be newer: {remedy}"));
            }
        }
    }

    fn report_new_volume(&mut self, saved: &Saved) {
        let source = &saved.claim["spec"]["dataSourceRef"];
        let volume = match source["name"].as_str() {
            Some(name) => format!("a new volume from {} {name}", source.kind()),
            None => "an empty volume".to_owned(),
        };
        let text = format!("{}: its data is not in the backup, so it gets {volume}", self.label(saved));

        let summary = &self.backup.summary;
        let is_of_objects = summary.volumes.is_empty() && summary.omitted.is_empty() && summary.is_complete();
        if is_of_objects { self.report.note(text) } else { self.report.fail(text) }
    }

    /// The move's other copy may be on a node that is down.
    fn end_move(&self, mut volume: Value) -> Result<()> {
        volumes::forget_move(&mut volume);
        volume["metadata"]["annotations"][VOLUME_MOVE] = Value::Null;
        Item::new(VOLUMES, volume.clone()).patch(self.client, "", volume).context("end its move").map(drop)
    }

    /// Replaces the PV of an existing PVC by one of the same name on another node: a PV's node cannot be changed.
    fn move_volume(&mut self, key: &str, saved: &Saved, claim: &Value, old: Option<&Value>) -> Result<Value> {
        ensure!(
            self.purpose == Purpose::LostVolumes,
            "its node or its PV is gone: --volumes gives it the backup's data on another"
        );
        if let Some(obstacle) = self.choices.get(key).and_then(|choice| choice.obstacle.as_ref()) {
            bail!("its pod can run on no node ({obstacle}): add one");
        }
        let volume = self.relocated(key, saved, old.unwrap_or(&saved.volume), claim.str_at(&["spec", "volumeName"]))?;

        if let Some(old) = old.map(|old| Item::new(VOLUMES, old.clone())) {
            old.delete(self.client)?;
            old.patch(self.client, "", json!({"metadata": {"finalizers": null}}))?;
            wait_until("its old PV is gone", || Ok(old.current(self.client)?.is_none()))?;
        }
        self.create(volume, Some(claim.uid()))
    }

    /// Returns a PV like `model` with this name, on the node that was chosen.
    fn relocated(&mut self, key: &str, saved: &Saved, model: &Value, name: &str) -> Result<Value> {
        let label = self.label(saved);
        let local = LocalVolume::of(model).context("its PV is not of local-path")?;
        let choice = self.choices.get(key);
        if let Some(Err(reason)) = self.storage.disks.get(&local.node)
            && choice.is_none_or(|choice| choice.obstacle.is_some())
        {
            bail!("its pod can run only on node {}: {reason}", local.node);
        }

        let Choice { node, obstacle } = choice.context("no Ready node can take its volume")?;
        if *node != local.node {
            self.report.note(format!("{label} moves from node {} to {node}", local.node));
        }
        if let Some(obstacle) = obstacle {
            self.report
                .fail(format!("{label} has its data on node {node}, but its pod can run on no node ({obstacle})"));
        }

        let mut volume = model.clone();
        let path = coracle_well_known::volume_dirs::path(
            &disk_of(self.storage, node)?.claims_dir,
            &local.dir.replacen(&local.name, name, 1),
        );
        volume.set_meta("name", name);
        volumes::move_to(&mut volume, &path, node);
        Ok(volume)
    }

    fn create(&mut self, mut volume: Value, claim_uid: Option<&str>) -> Result<Value> {
        recreate::strip(VOLUMES, &mut volume);
        volumes::forget_move(&mut volume);
        if let Some(uid) = claim_uid {
            volume["spec"]["claimRef"]["uid"] = json!(uid);
        }
        let created = Item::new(VOLUMES, volume).create(self.client).context("create its PV")?;
        self.report.created += usize::from(created.is_some());
        created.context("another PV has just taken the name of its own")
    }

    fn prepare_container_volumes(&mut self) {
        for (node, name) in self.backup.summary.container_volumes.keys() {
            let delivery = Delivery::of_container(node, name, node, name);
            if !disk_of(self.storage, node).is_ok_and(|disk| disk.volumes.contains(&delivery.id)) {
                self.deliveries.push(delivery);
            }
        }
    }

    fn send(self) -> Result<Bindings> {
        self.backup.deliver(
            &self.deliveries,
            &mut |delivery| {
                disk_of(self.storage, &delivery.node)?;
                Ok(Box::new(remote(self.client, &delivery.node).upload(&delivery.id)?))
            },
            &mut |delivery, outcome| {
                match outcome {
                    Ok(received) => {
                        self.report.volumes += 1;
                        delivery.losses(&received).into_iter().for_each(|loss| self.report.lose(loss));
                    }
                    Err(error) => self.report.fail(format!("{}: node {}: {error:#}", delivery.label, delivery.node)),
                }
                Ok(())
            },
        )?;
        Ok(self.bindings)
    }
}

fn disk_of<'a>(storage: &'a Storage, node: &str) -> Result<&'a Disk> {
    storage.disks.get(node).context("it is not in the cluster")?.as_ref().map_err(|reason| anyhow!("{reason}"))
}

fn read_storage(client: &Client, nodes: &[Value]) -> Result<Storage> {
    let claims = list(client, CLAIMS, "PersistentVolumeClaim")?;
    let claims = claims.into_iter().map(|claim| (full_name(&claim["metadata"]), claim)).collect();
    // A PV goes after its directory, so in this order a directory without a PV is not one that is being removed.
    let volumes = list(client, VOLUMES, "PersistentVolume")?;

    let read_disk = |node: &Value| {
        let is_ready =
            elements(&node["status"]["conditions"]).any(|it| it["type"] == "Ready" && it["status"] == "True");
        ensure!(is_ready, "it is not Ready: start it, or delete its Node if it is lost");
        let directory = node.at(&["metadata", "annotations", coracle_provisioner::DIRECTORY_ANNOTATION]);
        ensure!(directory.is_some(), "it has no local-path volumes");
        let inventory = remote(client, node.name()).inventory()?;
        Ok(Disk { claims_dir: inventory.claims_dir, volumes: inventory.volumes.into_iter().collect() })
    };
    let disks =
        nodes.iter().map(|node| (node.name().to_owned(), read_disk(node).map_err(|error| format!("{error:#}"))));
    Ok(Storage { claims, volumes, disks: disks.collect() })
}

/// Returns the node of each volume: its own if that can take it.
fn choose_nodes(
    client: &Client,
    storage: &Storage,
    nodes: Vec<Value>,
    objects: &[Object],
    plan: &[(&Saved, Action<'_>)],
) -> Result<BTreeMap<String, Choice>> {
    let destinations = volumes::destinations(plan.iter().map(|(saved, _)| &saved.volume));
    let mut settled = BTreeMap::new();
    let mut unplaced = Vec::new();
    for (saved, action) in plan {
        let (volume, can_move) = match *action {
            Action::Keep(volume) | Action::Rebind(volume) => (volume, false),
            Action::Adopt => (&saved.volume, false),
            Action::Move { volume, .. } => (volume.unwrap_or(&saved.volume), true),
            Action::Unpack => (&saved.volume, true),
            Action::Nothing | Action::Superseded | Action::Empty => continue,
        };
        let Some(LocalVolume { node, .. }) = LocalVolume::of(volume) else { continue };
        let destination = destinations.get(volume.name()).filter(|_| matches!(action, Action::Unpack));
        let node = destination.cloned().unwrap_or(node);

        let key = full_name(&saved.claim["metadata"]);
        if can_move && disk_of(storage, &node).is_err() {
            unplaced.push(key);
        } else {
            settled.insert(key, node);
        }
    }

    let mut choices = BTreeMap::new();
    if !unplaced.is_empty() {
        let workloads = objects.iter().filter(|object| WORKLOADS.contains(&object.collection.as_str()));
        let mut volumes = list(client, "persistentvolumes", "PersistentVolume")?;
        volumes.extend(plan.iter().map(|(saved, _)| saved.volume.clone()));
        choices = place(&Problem {
            cluster: &[nodes, volumes, list(client, "namespaces", "Namespace")?, list(client, PODS, "Pod")?].concat(),
            candidates: &storage.disks.iter().filter(|(_, disk)| disk.is_ok()).map(|(name, _)| name.clone()).collect(),
            workloads: &workloads.map(parse).collect::<Result<Vec<_>>>()?,
            settled: &settled,
            unplaced: &unplaced,
        })?;
    }
    choices.extend(settled.into_iter().map(|(claim, node)| (claim, Choice { node, obstacle: None })));
    Ok(choices)
}
