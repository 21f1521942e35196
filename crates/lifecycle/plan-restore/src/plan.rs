//! The steps of a restore into a running cluster, and what it tells the user.

use std::collections::BTreeMap;
use std::fmt;

use coracle_json::Value;
use coracle_plan_recreate::owners::Uids;

use crate::Item;
use crate::local_volume::LocalVolume;
use crate::needs::RBAC;
use crate::rules::NAMES_PER_LINE_MAX;

/// The requests that restore a namespace or lost volumes, in their order.
#[derive(Debug, Default)]
pub struct Plan {
    /// A step that fails stops only those that wait for one of its gates.
    pub steps: Vec<Step>,
    /// The gates that are closed from the start, each with the object that is the cause.
    pub closed: BTreeMap<Gate, String>,
    /// For the objects that exist. Each [`Action::Create`] adds one.
    pub uids: Uids,
    /// By the UID in the backup of a custom resource: the dependents that make way if admission refuses it, in that order.
    pub dependents: BTreeMap<String, Vec<Dependent>>,
    /// What is known before the first step.
    pub report: Report,
}

/// An object that was restored before its owner, and can be deleted and created again after that owner.
#[derive(Debug)]
pub struct Dependent {
    /// In the form in which it is sent.
    pub item: Item,
    /// Its UID in the backup.
    pub uid: String,
    /// The merge patch for an object that the owner's controller has created first.
    pub overwrite: Value,
}

/// An action, and how it depends on the others.
#[derive(Debug)]
pub struct Step {
    /// What is done.
    pub action: Action,
    /// The step is skipped if one of these is closed.
    pub waits_for: Vec<Gate>,
    /// These are closed if the step fails or is skipped.
    pub closes: Vec<Gate>,
    /// What the user is told once it has succeeded.
    pub note: Option<String>,
}

/// Connects a step with the later ones that would do harm without it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Gate {
    /// Every later step.
    All,
    /// The object that had this UID in the backup, or the application of this name.
    Object(String),
    /// Whatever may start pods.
    Workloads,
    /// The webhooks and APIServices that the namespace serves.
    Webhooks,
}

/// A change to the cluster.
#[derive(Debug)]
pub enum Action {
    /// Creates an object with those of its owners that exist by then.
    Create {
        /// In the form in which it is sent.
        item: Item,
        /// Its UID in the backup.
        uid: String,
        /// The merge patch for an object that a controller has created first. Without one, that is a failure.
        overwrite: Option<Value>,
        /// A PV that is deleted if this fails, because it holds nothing but this restore's copy for the PVC.
        copy: Option<Item>,
    },
    /// Gives an object the owners that it has here.
    SetOwners(Item),
    /// Applies a merge patch.
    Patch {
        /// The present object.
        item: Item,
        /// The changes.
        patch: Value,
        /// Completes "PURPOSE KIND NAME".
        purpose: &'static str,
    },
    /// Applies a merge patch to the status of a database, if the database exists.
    SetPrimary {
        /// Its custom resource.
        item: Item,
        /// The changes.
        patch: Value,
    },
    /// Deletes a pod, and waits until it has stopped.
    Stop(Item),
    /// Deletes the pods of a namespace together, and waits until all have stopped.
    StopAll(Vec<Item>),
    /// Deletes an object, and waits until it is gone. Only the finalizers of Kubernetes run, so no operator deletes anything.
    Remove {
        /// The present object.
        item: Item,
        /// Whether its dependents stay.
        orphans: bool,
    },
    /// Gives an existing object the content that it has in the backup.
    Revert {
        /// That content, in the form in which it would be created.
        item: Item,
        /// The merge patch.
        patch: Value,
        /// The [`Self::Remove`] that runs if the update is refused, and a new object would be accepted.
        otherwise: Option<Box<Self>>,
    },
    /// Deletes an object of a node that is gone, without its grace period and finalizers.
    Purge(Item),
    /// Waits until the new CRD of this object is served.
    AwaitResource(Item),
    /// Waits until a ResourceQuota has a status. Until then, admission ignores it.
    AwaitQuota(Item),
    /// Sends a volume to a node. Consecutive transfers share one pass over the backup.
    Send(Transfer),
}

/// A volume, and where it goes.
#[derive(Debug)]
pub enum Transfer {
    /// The data of a PVC.
    Claim {
        /// The name of its PV in the backup.
        from: String,
        /// Its PV in the cluster.
        to: LocalVolume,
    },
    /// The present data of another PVC, in place of the backup's.
    Copy {
        /// The surviving volume.
        from: LocalVolume,
        /// The PV that has lost its data.
        to: LocalVolume,
    },
    /// A volume of containers, which returns to its node.
    Container {
        /// The node's name.
        node: String,
        /// The volume's name.
        name: String,
    },
}

/// The outcome of a restore.
#[derive(Debug, Default)]
pub struct Report {
    /// How many objects were created.
    pub created: usize,
    /// How many existed, and were left as they are.
    pub existing: usize,
    /// How many volumes got their data back.
    pub volumes: usize,
    /// What the user must know.
    pub notes: Vec<String>,
    /// What was not restored, each with its reason.
    pub failures: Vec<String>,
    /// What was left out or came back changed, and would again if the restore were repeated.
    pub losses: Vec<String>,
}

impl Plan {
    /// Adds a step on the way to the object that had `uid`. It is skipped if an earlier one has failed.
    pub(crate) fn push(&mut self, uid: &str, action: Action) -> &mut Step {
        let gate = Gate::Object(uid.to_owned());
        self.steps.push_mut(Step { action, waits_for: vec![gate.clone()], closes: vec![gate], note: None })
    }

    /// Returns whether a step can run. If not, reports what it waits for.
    pub fn admits(&mut self, step: &Step) -> bool {
        if self.closed.contains_key(&Gate::All) {
            return false;
        }
        let Some(cause) = step.waits_for.iter().find_map(|gate| self.closed.get(gate)).cloned() else { return true };

        if matches!(step.action, Action::Create { .. }) {
            self.report.fail(format!("{}: it waits for {cause}", step.action.subject()));
        }
        self.close(&step.closes, &cause);
        false
    }

    /// Reports that a step has failed, and holds back those that depend on it.
    pub fn fail(&mut self, step: &Step, error: &str) {
        self.report.fail(format!("{}: {error}", step.action));
        self.close(&step.closes, &step.action.subject());
    }

    /// Takes the steps, and returns a line for each that would run if none failed. The report counts their volumes.
    pub fn describe(&mut self) -> Vec<String> {
        let steps = std::mem::take(&mut self.steps);
        let admitted = Vec::from_iter(steps.iter().filter(|step| self.admits(step)));

        self.report.volumes = admitted.iter().filter(|step| matches!(step.action, Action::Send(_))).count();
        admitted.iter().map(|step| printable(&step.action.to_string())).collect()
    }

    pub(crate) fn close(&mut self, gates: &[Gate], cause: &str) {
        for gate in gates {
            self.closed.entry(gate.clone()).or_insert_with(|| cause.to_owned());
        }
    }
}

impl Step {
    /// Returns whether `next` may begin before this step has ended. That holds for workloads of one kind, each of which
    /// waits for the garbage collector to orphan its dependents.
    #[must_use]
    pub fn may_overlap(&self, next: &Self) -> bool {
        let (Action::Remove { item: first, orphans: true }, Action::Remove { item, orphans: true }) =
            (&self.action, &next.action)
        else {
            return false;
        };

        // An owner that is still there would create its dependent again.
        let mut owners = item.value["metadata"]["ownerReferences"].as_array().into_iter().flatten();
        let is_nested = owners.any(|owner| owner["kind"] == item.value["kind"]);
        first.collection == item.collection && !is_nested && next.waits_for.is_empty()
    }
}

impl Action {
    /// Returns what messages call its object.
    #[must_use]
    pub fn subject(&self) -> String {
        match self {
            // These may be in another namespace.
            Self::Create { item, .. } | Self::Remove { item, .. } | Self::Revert { item, .. }
                if item.collection.starts_with(RBAC) =>
            {
                item.full_label()
            }
            Self::Create { item, .. }
            | Self::SetOwners(item)
            | Self::Patch { item, .. }
            | Self::SetPrimary { item, .. }
            | Self::Stop(item)
            | Self::Remove { item, .. }
            | Self::Revert { item, .. }
            | Self::Purge(item)
            | Self::AwaitResource(item)
            | Self::AwaitQuota(item) => item.label(),
            Self::StopAll(pods) if pods.len() > NAMES_PER_LINE_MAX => format!("{} pods", pods.len()),
            Self::StopAll(pods) => Vec::from_iter(pods.iter().map(Item::label)).join(", "),
            Self::Send(Transfer::Claim { to, .. }) => format!("the volume of PVC {}", to.claim),
            Self::Send(Transfer::Copy { from, to }) => format!("a copy of PVC {} for PVC {}", from.claim, to.claim),
            Self::Send(Transfer::Container { name, .. }) => format!("the container volume {name}"),
        }
    }
}

impl Transfer {
    /// Returns the node that receives it.
    #[must_use]
    pub fn node(&self) -> &str {
        match self {
            Self::Claim { to, .. } | Self::Copy { to, .. } => &to.node,
            Self::Container { node, .. } => node,
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = self.subject();
        match self {
            Self::Create { .. } => write!(f, "create {subject}"),
            Self::SetOwners(_) => write!(f, "set the owners of {subject}"),
            Self::Patch { purpose, .. } => write!(f, "{purpose} {subject}"),
            Self::SetPrimary { .. } => write!(f, "give {subject} the primary that it has in the backup"),
            Self::Stop(_) | Self::StopAll(_) => write!(f, "stop {subject}"),
            Self::Remove { .. } => write!(f, "delete {subject}"),
            Self::Revert { .. } => write!(f, "revert {subject}"),
            Self::Purge(item) => write!(f, "delete {}, whose node is gone", item.full_label()),
            Self::AwaitResource(_) => write!(f, "wait for the CRD of {subject}"),
            Self::AwaitQuota(_) => write!(f, "wait until {subject} is enforced"),
            Self::Send(transfer) => write!(f, "send {subject} to node {}", transfer.node()),
        }
    }
}

impl Report {
    /// Adds to [`Self::notes`].
    pub fn note(&mut self, text: impl AsRef<str>) {
        self.notes.push(printable(text.as_ref()));
    }

    /// Adds to [`Self::losses`].
    pub fn lose(&mut self, text: impl AsRef<str>) {
        self.losses.push(printable(text.as_ref()));
    }

    /// Adds to [`Self::failures`].
    pub fn fail(&mut self, text: impl AsRef<str>) {
        self.failures.push(printable(text.as_ref()));
    }

    /// Adds the outcome of another part of the same restore.
    pub fn append(&mut self, other: Self) {
        self.created += other.created;
        self.existing += other.existing;
        self.volumes += other.volumes;
        self.notes.extend(other.notes);
        self.failures.extend(other.failures);
        self.losses.extend(other.losses);
    }
}

/// Makes text from a node or a tenant safe for a terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}
