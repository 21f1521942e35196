//! Decides which node gets a PVC's volume, what to ask of a node, and what follows from its results.

use std::mem::discriminant;
use std::path::Path;
use std::sync::Arc;

use coracle_api_meta::Quantity;
use coracle_api_types::Object as _;
use coracle_api_types::node::is_ready;
use coracle_client::reference_to;
use coracle_json::Value;
use k8s_openapi::api::core::v1::{Node, ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;

use crate::PROVISIONER;
use crate::requests::{Operation, Requests, Results, directory_of, requests_of, results_of};
use crate::volume::{self, Reclaim, SELECTED_NODE};

/// The most requests of one operation that a node has at a time. All annotations of a Node share 256 KiB.
pub(crate) const REQUESTS_PER_OPERATION_MAX: usize = 32;

/// What a PVC needs before a node can be asked for its directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Placement {
    /// Nothing, or it is not for this provisioner.
    Keep,
    /// Set its selected node. Without one, the scheduler chooses again.
    Select(Option<String>),
    /// It can never be provisioned, for this reason.
    Reject(String),
    /// It cannot be provisioned now, for this reason.
    Wait(String),
}

/// `nodes` are all Nodes, or only the selected one if the PVC has that.
pub(crate) fn place(claim: &PersistentVolumeClaim, class: &StorageClass, nodes: &[Arc<Node>]) -> Placement {
    if !volume::awaits_volume(claim) || class.provisioner != PROVISIONER {
        return Placement::Keep;
    }
    if let Some(reason) = volume::unsupported_reason(claim, class) {
        return Placement::Reject(reason);
    }
    let Some(selected) = claim.annotation(SELECTED_NODE) else {
        if class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer") {
            return Placement::Keep;
        }
        let can_serve =
            |node: &&Arc<Node>| is_ready(node) && directory_of(node).is_some() && volume::allows(class, node);
        // Every control plane chooses the same node.
        let spread = |node: &Node| coracle_api_meta::fnv::hash64(&[node.name().as_bytes(), claim.uid().as_bytes()]);
        return match nodes.iter().filter(can_serve).min_by_key(|node| (repels_pods(node), spread(node))) {
            Some(node) => Placement::Select(Some(node.name().to_owned())),
            None => Placement::Wait("no Ready node that the class allows has local-path volumes".to_owned()),
        };
    };
    match nodes.iter().find(|node| node.name() == selected) {
        None => Placement::Select(None),
        Some(node) if directory_of(node).is_none() => {
            Placement::Wait(format!("node {selected} runs another kubelet, which creates no local-path volumes"))
        }
        Some(node) if !volume::allows(class, node) => {
            Placement::Wait(format!("the class does not allow node {selected}"))
        }
        Some(_) => Placement::Keep,
    }
}

fn repels_pods(node: &Node) -> bool {
    node.spec.iter().flat_map(|spec| spec.taints.iter().flatten()).any(|taint| taint.effect != "PreferNoSchedule")
}

/// A node, and what concerns its volumes.
pub(crate) struct View<'a> {
    pub node: &'a Node,
    /// The PVCs that have selected the node and have no PV, each with its class.
    pub claims: &'a [(Arc<PersistentVolumeClaim>, Arc<StorageClass>)],
    /// The provisioner's PVs on the node, each with its PVC if that exists.
    pub volumes: &'a [(Arc<PersistentVolume>, Option<Arc<PersistentVolumeClaim>>)],
}

#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// What the Node's annotation is to hold.
    pub requests: Requests,
    pub steps: Vec<Step>,
}

#[derive(Debug)]
pub(crate) enum Step {
    Create {
        claim: ObjectReference,
        volume: Value,
    },
    Grow(Arc<PersistentVolume>, Quantity),
    /// Its directory is gone.
    Delete(Arc<PersistentVolume>),
    RemoveFinalizer(Arc<PersistentVolume>),
    Fail(Arc<PersistentVolume>, String),
    Event {
        object: ObjectReference,
        type_: &'static str,
        reason: &'static str,
        message: String,
    },
}

/// A result counts only for a request that the PVCs and PVs call for, so the node cannot cause anything else.
pub(crate) fn plan(view: &View<'_>) -> Plan {
    let asked = requests_of(view.node);
    let results = results_of(view.node);
    let mut planner = Planner { node: view.node, asked, results, wanted: Vec::new(), steps: Vec::new() };
    for (volume, claim) in view.volumes {
        planner.add_volume(volume, claim.as_deref());
    }
    for (claim, class) in view.claims {
        planner.add_claim(claim, class);
    }
    let Planner { asked, results, mut wanted, steps, .. } = planner;
    for (name, operation) in &asked {
        let is_used = wanted.iter().any(|(other, _)| other == name)
            || view.volumes.iter().any(|(volume, _)| volume::name_of_dir(name) == volume.name());
        let is_discarded = results.get(name).is_some_and(|outcome| outcome.operation == Operation::Discard);
        if !is_used
            && (matches!(operation, Operation::Create(_)) || (*operation == Operation::Discard && !is_discarded))
        {
            wanted.push((name.clone(), Operation::Discard));
        }
    }
    let mut requests = Requests::new();
    let (known, new): (Vec<_>, Vec<_>) = wanted.into_iter().partition(|(name, _)| asked.contains_key(name));
    requests.extend(known);
    for (name, operation) in new {
        let alike = requests.values().filter(|other| discriminant(*other) == discriminant(&operation));
        if alike.count() < REQUESTS_PER_OPERATION_MAX {
            requests.insert(name, operation);
        }
    }
    Plan { requests, steps }
}

struct Planner<'a> {
    node: &'a Node,
    asked: Requests,
    results: Results,
    wanted: Vec<(String, Operation)>,
    steps: Vec<Step>,
}

impl Planner<'_> {
    /// Returns the result if the node has tried the operation, which is its error if it failed.
    fn ask(&mut self, name: &str, operation: Operation) -> Option<Option<String>> {
        self.wanted.push((name.to_owned(), operation));
        let outcome = self.results.get(name).filter(|outcome| outcome.operation == operation)?;
        (self.asked.get(name) == Some(&operation)).then(|| outcome.error.clone())
    }

    fn warn(&mut self, object: ObjectReference, reason: &'static str, message: String) {
        self.steps.push(Step::Event { object, type_: "Warning", reason, message });
    }

    fn add_claim(&mut self, claim: &PersistentVolumeClaim, class: &StorageClass) {
        let is_supported = class.provisioner == PROVISIONER && volume::unsupported_reason(claim, class).is_none();
        let Some(dir) = directory_of(self.node).filter(|_| is_supported && volume::allows(class, self.node)) else {
            return;
        };
        let name = volume::dir_name(claim, class);
        let reference = reference_to(claim);
        // Until the node has discarded the directory, its result may be that of an earlier request to create it.
        let is_discarded = self.results.get(&name).is_some_and(|outcome| outcome.operation == Operation::Discard);
        if self.asked.get(&name) == Some(&Operation::Discard) && !is_discarded {
            return;
        }
        let path = coracle_well_known::volume_dirs::path(dir, &name);
        match self.ask(&name, Operation::Create(volume::requested(claim).map_or(0, bytes))) {
            None => {}
            Some(Some(error)) => self.warn(reference, "ProvisioningFailed", provisioning_failed(class.name(), &error)),
            Some(None) => {
                self.announce(claim, class, &path);
                let volume = volume::object(&path, claim, class, self.node.name());
                self.steps.push(Step::Create { claim: reference, volume });
            }
        }
    }

    fn announce(&mut self, claim: &PersistentVolumeClaim, class: &StorageClass, path: &Path) {
        for name in class.parameters.iter().flat_map(|all| all.keys()).filter(|name| *name != volume::DISK) {
            let message = format!(
                "{PROVISIONER} takes only the parameter disk: {name:?} has no effect, and the volume is {}",
                path.display()
            );
            self.warn(reference_to(claim), "UnknownParameter", message);
        }
        let message =
            format!("External provisioner is provisioning volume for claim \"{}/{}\"", claim.namespace(), claim.name());
        self.steps.push(Step::Event { object: reference_to(claim), type_: "Normal", reason: "Provisioning", message });
    }

    fn add_volume(&mut self, volume: &Arc<PersistentVolume>, claim: Option<&PersistentVolumeClaim>) {
        let reclaim = volume::plan_reclaim(volume, claim.is_some());
        if reclaim == Reclaim::RemoveFinalizer {
            self.steps.push(Step::RemoveFinalizer(volume.clone()));
            return;
        }
        let Some(dir) = directory_of(self.node) else { return };
        match (reclaim, volume::managed_dir(volume, dir), claim) {
            (Reclaim::Delete, None, _) => {
                let reason = format!("the path of the volume is not one of {}", dir.display());
                self.steps.push(Step::Fail(volume.clone(), reason));
            }
            (Reclaim::Delete, Some(name), _) => match self.ask(name, Operation::Remove) {
                None => {}
                Some(Some(error)) => self.warn(reference_to(&**volume), "VolumeFailedDelete", error),
                Some(None) => self.steps.push(Step::Delete(volume.clone())),
            },
            (_, Some(name), Some(claim)) => {
                let Some(size) = volume::plan_expansion(volume, claim) else { return };
                match self.ask(name, Operation::Resize(bytes(size))) {
                    None => {}
                    Some(Some(error)) => self.warn(reference_to(claim), "VolumeResizeFailed", error),
                    Some(None) => self.steps.push(Step::Grow(volume.clone(), size)),
                }
            }
            _ => {}
        }
    }
}

/// Source: `sig-storage-lib-external-provisioner`.
pub(crate) fn provisioning_failed(class: &str, reason: &str) -> String {
    format!("failed to provision volume with StorageClass {class:?}: {reason}")
}

fn bytes(size: Quantity) -> u64 {
    u64::try_from(size.value()).unwrap_or(0)
}
