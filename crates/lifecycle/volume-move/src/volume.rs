//! A PV with the record of its move.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::ObjectExt as _;
use coracle_backup::LocalVolume;
use coracle_client::{Client, WriteParams};
use coracle_json::{Value, json};
use coracle_volumes::{Group, VolumeId};
use coracle_well_known::names::{VOLUME_CLONE_FOR, VOLUME_MOVE};

use crate::api::{self, CLAIMS, VOLUMES};
use crate::plan::{Phase, Place, Record, VERSION};

#[derive(Clone)]
pub(crate) struct Volume {
    pub object: Value,
    pub local: LocalVolume,
    pub record: Option<Record>,
    /// The `claimRef` that a clone gets once it is filled.
    pub clone_for: Option<Value>,
}

impl Volume {
    /// Returns `None` for a PV that is not of `local-path`.
    pub fn of(object: Value) -> Result<Option<Self>> {
        let Some(mut local) = LocalVolume::of(&object) else { return Ok(None) };
        // A new PVC may have the same name, and its pods have nothing to do with this volume.
        if object["status"]["phase"] == "Released" {
            local.claim.push_str(" (deleted)");
        }

        let annotation = |name: &str| object["metadata"]["annotations"][name].as_str();
        let unreadable =
            || format!("the annotation {VOLUME_MOVE} of PV {} is damaged, or of a newer Coracle", local.name);
        let clone_for: Option<Value> = annotation(VOLUME_CLONE_FOR).map(coracle_json::from_str).transpose()?;
        let record: Option<Record> =
            annotation(VOLUME_MOVE).map(coracle_json::from_str).transpose().with_context(unreadable)?;

        let is_node = |name: &str| coracle_api_meta::names::is_dns1123_subdomain(name).is_empty();
        let is_valid = |it: &Record| {
            it.version == VERSION && is_node(&it.to) && it.spare.iter().chain(&it.original).all(|at| is_node(&at.node))
        };
        ensure!(record.iter().all(is_valid), unreadable());

        let record = record.or_else(|| clone_for.as_ref().map(|_| Record::new(&local.node, Vec::new())));
        Ok(Some(Self { object, local, record, clone_for }))
    }

    pub fn read(client: &Client, name: &str) -> Result<Option<Self>> {
        api::get(client, VOLUMES, "", name)?.map_or(Ok(None), Self::of)
    }

    /// Returns the volume of a PVC. The PV must confirm that, because a tenant can name any.
    pub fn of_claim(client: &Client, namespace: &str, name: &str) -> Result<Self> {
        let claim = api::get(client, CLAIMS, namespace, name)?
            .with_context(|| format!("PVC {namespace}/{name} does not exist"))?;
        ensure!(claim["status"]["phase"] == "Bound", "PVC {namespace}/{name} is not bound");

        let volume = Self::read(client, claim.str_at(&["spec", "volumeName"]))?;
        let volume = volume.filter(|it| it.object["spec"]["claimRef"]["uid"] == claim.uid());
        volume.with_context(|| format!("PVC {namespace}/{name} has no local-path volume"))
    }

    /// Returns the `claimRef` of its PVC, or of the future one.
    pub fn owner(&self) -> &Value {
        self.clone_for.as_ref().unwrap_or(&self.object["spec"]["claimRef"])
    }

    pub fn claim(&self, client: &Client) -> Result<Option<Value>> {
        let owner = self.owner();
        let Some(uid) = owner["uid"].as_str() else { return Ok(None) };
        Ok(api::get(client, CLAIMS, owner.str_at(&["namespace"]), owner.str_at(&["name"]))?
            .filter(|claim| claim.uid() == uid))
    }

    pub fn place(&self) -> Place {
        Place { node: self.local.node.clone(), dir: self.local.dir.clone() }
    }

    pub fn id(&self) -> VolumeId {
        VolumeId::Claim(self.local.dir.clone())
    }

    pub fn group(&self) -> Group {
        Group::new(vec![self.id()], vec![self.local.claim.clone()])
    }

    /// Returns the record, unless there is none or its move has failed.
    pub fn active_record(&self) -> Option<&Record> {
        self.record.as_ref().filter(|record| record.phase != Phase::Failed)
    }

    /// Returns the record while the volume's node may still change.
    pub fn moving_record(&self) -> Option<&Record> {
        self.active_record().filter(|record| !record.is_done)
    }

    /// Returns whether the PV is being deleted, or will be. One that was deleted by mistake serves for as long as its PVC exists.
    pub fn is_going(&self) -> bool {
        let phase = self.object.str_at(&["status", "phase"]);
        (self.object.is_deleting() && phase != "Bound") || (!self.is_retained() && phase == "Released")
    }

    /// Returns whether its data outlasts the PV.
    pub fn is_retained(&self) -> bool {
        self.object["spec"]["persistentVolumeReclaimPolicy"] != "Delete"
    }

    /// Writes the PV with `record`, and the node affinity and finalizer that follow from that. Returns `false` if the PV has
    /// changed since it was read.
    pub fn save(&self, client: &Client, record: Option<&Record>) -> Result<bool> {
        let mut object = self.object.clone();
        let path = PathBuf::from(object.str_at(&["spec", "local", "path"]));
        coracle_backup::move_to(&mut object, &path, &self.local.node);
        if record.is_some_and(|record| record.phase == Phase::Stopping) {
            // No node can match both, so neither the scheduler nor a kubelet lets a pod start.
            let rules = &mut object["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0]["matchExpressions"];
            let own = rules[0].clone();
            *rules = json!([own, {"key": own["key"], "operator": "DoesNotExist"}]);
        }

        let metadata = &mut object["metadata"];
        let others = metadata["finalizers"].items().iter().filter(|name| **name != VOLUME_MOVE).cloned();
        // An object that is being deleted can get no new finalizer.
        let may_hold =
            !self.object.is_deleting() || metadata["finalizers"].items().iter().any(|name| *name == VOLUME_MOVE);
        let own = record.filter(|record| may_hold && record.spare.is_some()).map(|_| json!(VOLUME_MOVE));
        metadata["finalizers"] = Vec::from_iter(others.chain(own)).into();

        let record = record.map(coracle_json::to_string).transpose()?;
        for (name, text) in [(VOLUME_MOVE, record), (VOLUME_CLONE_FOR, self.clone_for.as_ref().map(Value::to_string))] {
            match text {
                Some(text) => metadata["annotations"][name] = text.into(),
                None => _ = metadata["annotations"].as_object_mut().map(|all| all.remove(name)),
            }
        }

        let body = object.to_string().into_bytes();
        match api::wait(api::of(client, VOLUMES, "").update(&self.local.name, "", body, &WriteParams::default())) {
            Err(error) if error.is_conflict() || error.is_not_found() => Ok(false),
            result => Ok(result.map(|_| true)?),
        }
    }
}
