//! Restores one namespace into a running cluster. It creates what is missing, and changes nothing that a user has made.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api_meta::object::ObjectExt as _;
use coracle_client::{Client, ListParams};
use coracle_json::{Value, json};

use super::item::{Item, wait_until};
use super::needs::{self, BINDINGS, CRDS};
use super::recreate::{self, QUOTAS};
use super::refill::{Bindings, Purpose};
use super::snapshots::{self, CONTENTS, Import, SNAPSHOTS};
use super::{CLAIMS, PODS, Report, elements, full_name, is_deleting, remove, service};
use crate::{Backup, wait};

const SOURCE_FIELDS: [&str; 2] = ["dataSource", "dataSourceRef"];

/// What [`Backup::restore_namespace`] restores.
#[derive(Debug, Clone, Copy)]
pub struct NamespaceOptions<'a> {
    /// The name of the namespace.
    pub name: &'a str,
    /// Whether a missing PVC gets the backup's data even if its volume has survived. That volume is left alone.
    pub prefer_backup: bool,
    /// The file of `--encryption-provider-config`, if the backup's cluster had one.
    pub encryption_config: Option<&'a Path>,
}

struct Restore<'a> {
    client: &'a Client,
    /// The cluster-wide objects of the backup.
    global: &'a [Item],
    report: &'a mut Report,
    /// The UIDs in the cluster, by those in the backup.
    uids: BTreeMap<String, String>,
    /// The names of the CRDs that this restore has created, and whose resources may not be served yet.
    new_crds: BTreeSet<String>,
    /// For each missing VolumeSnapshot, by its UID in the backup.
    imports: BTreeMap<String, Import>,
    /// The names of the PVCs whose data source does not come back. A new volume would wait for it for ever.
    without_source: BTreeSet<String>,
}

impl Backup {
    /// Creates the objects of a namespace that the cluster lacks, with the cluster-wide objects and the volumes that they
    /// need. It can be repeated.
    pub fn restore_namespace(
        &mut self,
        client: &Client,
        options: NamespaceOptions<'_>,
        report: &mut Report,
    ) -> Result<()> {
        let NamespaceOptions { name, prefer_backup, encryption_config } = options;
        let (_, objects) = self.take_objects(encryption_config)?;
        let global =
            objects.iter().filter(|object| !object.name.contains('/')).map(Item::of).collect::<Result<Vec<_>>>()?;
        let namespace = global.iter().find(|item| item.collection == "namespaces" && item.value.name() == name);
        let namespace = namespace.with_context(|| format!("{} has no namespace {name}", self.location))?;
        let is_terminating = namespace.current(client)?.as_ref().is_some_and(is_deleting);
        ensure!(!is_terminating, "namespace {name} is being deleted: wait until it is gone");

        let mut restore = Restore {
            client,
            global: &global,
            report,
            uids: BTreeMap::new(),
            new_crds: BTreeSet::new(),
            imports: BTreeMap::new(),
            without_source: BTreeSet::new(),
        };
        let prefix = format!("{name}/");
        let items = objects.iter().filter(|object| object.name.starts_with(&prefix)).map(Item::of);
        let items = restore.select(items.collect::<Result<_>>()?);
        // What appears from here on was made by a controller, in reaction to this restore.
        let mut missing = Vec::from_iter(items.iter().filter(|item| restore.is_missing(item)));
        restore.plan_imports(&missing).context("list VolumeSnapshotContents")?;
        missing.retain(|item| !restore.is_lost(item));

        if restore.is_missing(namespace) {
            restore.create(namespace).with_context(|| format!("create {}", namespace.label()))?;
        }
        needs::needed(name, &items, &global).into_iter().for_each(|item| restore.add_global(item));

        let claims = restore.claims(&items);
        let bindings = self.refill(client, &objects, claims, Purpose::Namespace { prefer_backup }, restore.report)?;
        let is_whole = restore.create_all(&missing, &bindings);

        // Without their pods, these would make the API server reject requests.
        for item in global.iter().filter(|item| needs::is_served_by(name, item)) {
            if is_whole {
                restore.add_global(item.clone());
            } else if restore.is_missing(item) {
                restore.report.fail(format!("{}: it waits for the rest of the namespace", item.label()));
            }
        }
        Ok(())
    }
}

impl Restore<'_> {
    /// Returns the objects that are restored, in their order.
    fn select(&mut self, items: Vec<Item>) -> Vec<Item> {
        let (mut items, skipped): (Vec<_>, Vec<_>) =
            items.into_iter().partition(|item| recreate::is_restored(&item.collection, &item.value));
        for item in skipped.iter().filter(|item| recreate::is_missed(&item.collection, &item.value)) {
            // A new pod gets a PVC of the same name, but without the data.
            let is_same = |current: &Value| item.collection != CLAIMS || current.uid() == item.value.uid();
            let label = item.label();
            match item.current(self.client).map(|current| current.filter(is_same)) {
                Ok(Some(current)) => _ = self.uids.insert(item.value.uid().to_owned(), current.uid().to_owned()),
                Ok(None) => self.report.lose(format!("{label} is left out: it had finished, or belonged to a pod")),
                Err(error) => self.report.fail(format!("{label}: {error:#}")),
            }
        }
        items.sort_by_cached_key(|item| recreate::rank(&item.collection, self.is_custom(item)));
        items
    }

    fn is_custom(&self, item: &Item) -> bool {
        let name = needs::crd_name(&item.collection);
        self.global.iter().any(|crd| crd.collection == CRDS && crd.value.name() == name)
    }

    /// Returns whether an object is to be created, and reports it if not.
    fn is_missing(&mut self, item: &Item) -> bool {
        let Item { collection, value } = item;
        let label = item.label();
        let current = match item.current(self.client) {
            Ok(None) => return true,
            Ok(Some(current)) => current,
            Err(error) => {
                self.report.fail(format!("{label}: {error:#}"));
                return false;
            }
        };

        let differs = recreate::content(collection, value) != recreate::content(collection, &current);
        if differs && recreate::is_placeholder(collection, value, &current) {
            return true;
        }
        if is_deleting(&current) {
            self.report.fail(format!("{label} is being deleted: wait until it is gone"));
            return false;
        }
        if collection == BINDINGS {
            let is_bound = |subject: &Value| elements(&current["subjects"]).any(|bound| bound == subject);
            if current["roleRef"] != value["roleRef"] || !elements(&value["subjects"]).all(is_bound) {
                let role = value.str_at(&["roleRef", "name"]);
                self.report.fail(format!("{label} exists, but does not give {role} to {}", value["subjects"]));
            }
        } else if differs {
            self.report.note(format!("{label} differs from the backup, and stays as it is"));
        }
        self.uids.insert(value.uid().to_owned(), current.uid().to_owned());
        self.report.existing += 1;
        false
    }

    fn plan_imports(&mut self, missing: &[&Item]) -> Result<()> {
        let missing = Vec::from_iter(missing.iter().filter(|item| item.collection == SNAPSHOTS));
        let Some(first) = missing.first() else { return Ok(()) };
        let api = Item::new(CONTENTS, json!({"apiVersion": first.value.api_version()})).api(self.client);
        let contents = match wait(api.list(&ListParams::default())) {
            Err(error) if error.status().is_some_and(|status| status.code == 404) => Vec::new(),
            listed => listed?,
        };

        for item in missing {
            let import = snapshots::decide(&item.value, self.global, &contents);
            if let Import::Lost(reason) = &import {
                self.report.lose(format!("{} is left out: {reason}", item.label()));
            }
            self.imports.insert(item.value.uid().to_owned(), import);
        }
        Ok(())
    }

    fn is_lost(&self, item: &Item) -> bool {
        matches!(self.imports.get(item.value.uid()), Some(Import::Lost(_)))
    }

    /// Returns the PVCs, each with the data source that a new volume would have.
    fn claims(&mut self, items: &[Item]) -> Vec<Value> {
        let items = Vec::from_iter(items.iter().filter(|item| !self.is_lost(item)));
        let mut claims =
            Vec::from_iter(items.iter().filter(|item| item.collection == CLAIMS).map(|item| item.value.clone()));
        for claim in claims.iter_mut().filter(|claim| recreate::has_lost_source(claim, &items)) {
            remove(claim, "/spec", &SOURCE_FIELDS);
            self.without_source.insert(claim.name().to_owned());
        }
        claims
    }

    fn add_global(&mut self, mut item: Item) {
        if !self.is_missing(&item) {
            return;
        }
        match self.yield_default(&mut item).and_then(|()| self.create(&item)) {
            Ok(()) if item.collection == BINDINGS => {
                self.report.note(format!("Created {}, for this namespace's accounts", item.label()))
            }
            Ok(()) => self.report.note(format!("Created {}", item.label())),
            Err(error) => self.report.fail(format!("create {}: {error:#}", item.label())),
        }
    }

    /// Keeps a class from displacing the cluster's default.
    fn yield_default(&mut self, class: &mut Item) -> Result<()> {
        // Each driver has a default VolumeSnapshotClass of its own.
        let is_rival = |other: &Value| needs::is_default(other) && other["driver"] == class.value["driver"];
        if needs::is_default(&class.value)
            && wait(class.api(self.client).list(&ListParams::default()))?.iter().any(is_rival)
        {
            needs::clear_default(&mut class.value);
            self.report.note(format!("{} is no longer the default, because the cluster has another", class.label()));
        }
        Ok(())
    }

    /// Returns whether all were created.
    fn create_all(&mut self, items: &[&Item], bindings: &Bindings) -> bool {
        let mut created = Vec::new();
        let mut blocker = None;
        for &item in items {
            let may_start_pods = recreate::rank(&item.collection, self.is_custom(item)) >= recreate::rank(PODS, false);
            if let Some(blocker) = blocker.as_ref().filter(|_| may_start_pods) {
                self.report.fail(format!("{}: it waits for {blocker}", item.label()));
                continue;
            }

            let outcome = match item.collection.as_str() {
                CLAIMS => self.create_claim(item, bindings),
                SNAPSHOTS => self.create_snapshot(item),
                _ => self.create(item),
            };
            match outcome {
                Ok(()) => created.push(item),
                Err(error) => {
                    self.report.fail(format!("create {}: {error:#}", item.label()));
                    // A workload would make an empty PVC in its place, or run without its limits.
                    if [CLAIMS, QUOTAS, "networking.k8s.io/networkpolicies"].contains(&item.collection.as_str()) {
                        blocker = Some(item.label());
                    }
                }
            }
        }

        for item in &created {
            if let Err(error) = self.set_owners(item) {
                self.report.fail(format!("{}: set its owners: {error:#}", item.label()));
            }
        }
        created.len() == items.len()
    }

    fn create_claim(&mut self, saved: &Item, bindings: &Bindings) -> Result<()> {
        let key = full_name(&saved.value["metadata"]);
        ensure!(!bindings.failed.contains(&key), "it has no volume");
        let mut claim = saved.clone();
        match bindings.volume_names.get(&key) {
            Some(Some(name)) => claim.value["spec"]["volumeName"] = json!(name),
            Some(None) => {
                remove(&mut claim.value, "/spec", &["volumeName"]);
                if self.without_source.contains(saved.value.name()) {
                    remove(&mut claim.value, "/spec", &SOURCE_FIELDS);
                }
            }
            None => {}
        }

        let created = self.create(&claim);
        // A request whose response was lost may have succeeded.
        if let Some(copy) = bindings.copies.get(&key).filter(|_| created.is_err())
            && claim.current(self.client)?.is_none()
        {
            // The provisioner then removes its directory.
            copy.patch(self.client, "", json!({"spec": {"persistentVolumeReclaimPolicy": "Delete"}}))?;
            copy.delete(self.client)?;
            self.report.volumes = self.report.volumes.saturating_sub(1);
        }
        created
    }

    fn create_snapshot(&mut self, saved: &Item) -> Result<()> {
        let content = match self.imports.remove(saved.value.uid()) {
            Some(Import::Create(content)) => {
                ensure!(
                    content.current(self.client)?.is_none(),
                    "{} is being deleted, or has other data",
                    content.label()
                );
                self.create(&content).with_context(|| format!("create {}", content.label()))?;
                content
            }
            Some(Import::Rebind(content)) => {
                content
                    .patch(self.client, "", snapshots::unbinding(&content.value))?
                    .context("its content was just deleted")?;
                content
            }
            Some(Import::Lost(_)) | None => bail!("it has no content"),
        };

        self.create(&snapshots::importing(saved, &content))?;
        self.report.note(format!("{} gets its retained data through {}", saved.label(), content.label()));
        Ok(())
    }

    /// Creates an object. If a controller was quicker, its object gets the content of the backup.
    fn create(&mut self, saved: &Item) -> Result<()> {
        if self.new_crds.remove(&needs::crd_name(&saved.collection)) {
            let params = ListParams { limit: 1, ..ListParams::default() };
            wait_until("its CRD is served", || Ok(wait(saved.api(self.client).list_page(&params)).is_ok()))?;
        }

        let mut item = saved.clone();
        recreate::strip(&item.collection, &mut item.value);
        // The built-in controllers compute a status again, but an operator may keep its only record there.
        let status = saved.value.get("status").filter(|_| self.is_custom(saved));
        if let Some(status) = status {
            item.value["status"] = status.clone();
        }

        let current = self.create_or_overwrite(item)?;
        self.uids.insert(saved.value.uid().to_owned(), current.uid().to_owned());
        self.report.created += 1;
        if let Some(status) = status.filter(|status| current["status"] != **status) {
            saved.patch(self.client, "status", json!({"status": status})).context("set its status")?;
        }
        if saved.collection == CRDS {
            self.new_crds.insert(saved.value.name().to_owned());
        }
        if saved.collection == QUOTAS && !saved.value["status"]["hard"].is_null() {
            // Until then, admission ignores the quota.
            let is_counted = |quota: Value| !quota["status"]["hard"].is_null();
            wait_until("its usage is known", || Ok(saved.current(self.client)?.is_some_and(is_counted)))?;
        }
        Ok(())
    }

    fn create_or_overwrite(&mut self, mut item: Item) -> Result<Value> {
        let mut created = item.create(self.client);
        let mut released = Vec::new();
        while item.collection == "services"
            && let Err(error) = &created
            && let Some(refusal) = error.downcast_ref().and_then(coracle_client::Error::status)
            && let Some(what) = service::release(&mut item.value, refusal)
        {
            released.push(what);
            created = item.create(self.client);
        }
        if let Some(created) = created? {
            for what in released {
                self.report.lose(format!("{} cannot have its {what}, and has a new one", item.label()));
            }
            return Ok(created);
        }

        let mut patch = recreate::content(&item.collection, &item.value);
        if let Some(name) = item.value["spec"].get("volumeName") {
            // This is rejected if the PVC was bound to an empty volume meanwhile.
            patch["spec"]["volumeName"] = name.clone();
        }
        item.patch(self.client, "", patch)?.context("it was created and deleted meanwhile")
    }

    /// An owner that does not exist is dropped, or the garbage collector would delete the object.
    fn set_owners(&mut self, item: &Item) -> Result<()> {
        let mut owners = Vec::new();
        for mut owner in elements(&item.value["metadata"]["ownerReferences"]).cloned() {
            let saved_uid = owner.str_at(&["uid"]);
            let uid = match self.global.iter().find(|global| global.value.uid() == saved_uid) {
                Some(global) => global.current(self.client)?.map(|current| current.uid().to_owned()),
                None => self.uids.get(saved_uid).cloned(),
            };
            let Some(uid) = uid else {
                self.report.lose(format!(
                    "{} has lost its owner, {} {}",
                    item.label(),
                    owner.kind(),
                    owner.str_at(&["name"])
                ));
                continue;
            };
            owner["uid"] = json!(uid);
            owners.push(owner);
        }

        if !owners.is_empty() {
            item.patch(self.client, "", json!({"metadata": {"ownerReferences": owners}}))?;
        }
        Ok(())
    }
}
