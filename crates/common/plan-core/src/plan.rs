//! Plans: the output of a planner.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use coracle_api_meta::{Gvr, ObjectKey, Value};
use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use crate::size::charged;

/// Actions to execute, what depends on what, and when to requeue even if nothing changes.
///
/// A failed action stops only those that depend on it. [`Self::push`] and [`Self::then`] add what depends on all earlier
/// actions, and [`Self::push_independent`] and [`Self::join`] add what depends on none of them.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// The API calls and Events, in order.
    actions: Vec<Action>,
    /// For each action, the positions of the earlier ones that must have succeeded.
    dependencies: Vec<Range<usize>>,
    /// With `None`, only a change causes the next reconcile.
    pub requeue_after: Option<Duration>,
    /// The reasons for the actions, or for having none.
    pub why: Vec<Explanation>,
}

/// A decision and its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    /// What was decided, such as `delete the token`.
    pub choice: String,
    /// The fact that led to it, such as `it has expired`.
    pub because: String,
}

/// Identifies an object by resource and key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Target {
    /// The resource that the object belongs to.
    pub gvr: Gvr,
    /// The object's namespace and name.
    pub key: ObjectKey,
}

/// One API call, or an Event.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Creates an object.
    Create {
        /// The resource that the object belongs to.
        gvr: Gvr,
        /// The whole object, whose metadata has its namespace.
        object: Value,
        /// The Events that report the outcome, if any.
        report: Option<Report>,
        /// Treats `AlreadyExists` as success.
        exists_is_fine: bool,
    },
    /// Replaces the object; its resource version guards against lost updates.
    Update {
        /// The resource that the object belongs to.
        gvr: Gvr,
        /// Such as `status`; empty for the object itself.
        subresource: &'static str,
        /// The whole new object.
        object: Value,
    },
    /// Changes part of an object.
    Patch {
        /// The object to patch.
        target: Target,
        /// Such as `status`; empty for the object itself.
        subresource: &'static str,
        /// The change, and its format.
        patch: PlannedPatch,
        /// The controller that the patch references. Checked against the server to exist and not be terminating, since
        /// the cache may be stale.
        owner: Option<OwnerReference>,
    },
    /// Deletes the object; `NotFound` counts as success.
    Delete {
        /// The object to delete.
        target: Target,
        /// UID precondition, which protects a newer object of the same name.
        uid: String,
        /// Resource version precondition.
        version: Option<String>,
        /// `None` uses the object's own grace period.
        grace_seconds: Option<i64>,
        /// `None` uses the resource's default.
        propagation: Option<Propagation>,
        /// The Events that report the outcome, if any.
        report: Option<Report>,
    },
    /// A call such as `pods/binding` or `pods/eviction`.
    Post {
        /// The object whose subresource is called.
        target: Target,
        /// Such as `binding`.
        subresource: &'static str,
        /// The body of the request.
        object: Value,
    },
    /// Records an Event.
    Event(EventPlan),
}

/// The body of a patch, by format.
#[derive(Debug, Clone, PartialEq)]
pub enum PlannedPatch {
    /// A list of operations (RFC 6902).
    Json(Value),
    /// A JSON merge patch (RFC 7386), which replaces lists whole.
    Merge(Value),
    /// A strategic merge patch, which merges lists by key. Only built-in kinds support it.
    Strategic(Value),
}

/// What happens to the dependents of a deleted object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Propagation {
    /// They are deleted after the owner is gone.
    Background,
    /// The owner stays until the dependents that block it are deleted.
    Foreground,
    /// They stay, and lose their owner reference.
    Orphan,
}

impl Propagation {
    /// Returns the value for `propagationPolicy`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Background => "Background",
            Self::Foreground => "Foreground",
            Self::Orphan => "Orphan",
        }
    }
}

/// The `type` of the Event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// Things work as intended.
    Normal,
    /// Something may need the user's attention.
    Warning,
}

impl EventKind {
    /// Returns the value for the Event's `type`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

/// The object that an event refers to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObjectRef {
    /// Such as `apps/v1`.
    pub api_version: String,
    /// Such as `ReplicaSet`.
    pub kind: String,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    /// The object's `metadata.name`.
    pub name: String,
    /// Tells the object from another of the same name.
    pub uid: String,
    /// The version that was observed.
    pub resource_version: String,
}

impl ObjectRef {
    /// Refers to this version of the object.
    pub fn of<K: Object>(object: &K) -> Self {
        Self {
            api_version: K::API_VERSION.to_owned(),
            kind: K::KIND.to_owned(),
            namespace: object.namespace().to_owned(),
            name: object.name().to_owned(),
            uid: object.uid().to_owned(),
            resource_version: object.resource_version().to_owned(),
        }
    }
}

/// An event to record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventPlan {
    /// The object that `kubectl describe` shows the Event for.
    pub about: ObjectRef,
    /// The `type` of the Event.
    pub kind: EventKind,
    /// In upper camel case, such as `ScalingReplicaSet`.
    pub reason: String,
    /// What happened, for people.
    pub message: String,
    /// Upstream's `action` of `events.k8s.io`; empty for core events.
    pub action: String,
}

/// Events for the outcome of a create or delete. Messages may hold `{name}` and `{error}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The object that `kubectl describe` shows the Event for.
    pub about: ObjectRef,
    /// The reason and message of the Event after a success.
    pub success: (String, String),
    /// One event per entry, for failures that affect more than one operation.
    pub failures: Vec<(String, String)>,
}

impl Report {
    /// Uses the messages of upstream's pod control.
    #[must_use]
    pub fn pod_create(about: ObjectRef) -> Self {
        Self::new(about, ("SuccessfulCreate", "Created pod: {name}"), ("FailedCreate", "Error creating: {error}"))
    }

    /// The Events that upstream's controllers record for deleting a pod.
    #[must_use]
    pub fn pod_delete(about: ObjectRef) -> Self {
        Self::new(about, ("SuccessfulDelete", "Deleted pod: {name}"), ("FailedDelete", "Error deleting: {error}"))
    }

    /// Creates a report from the reason and message for each outcome.
    #[must_use]
    pub fn new(about: ObjectRef, success: (&str, &str), failure: (&str, &str)) -> Self {
        let to_owned = |(reason, message): (&str, &str)| (reason.to_owned(), message.to_owned());
        Self { about, success: to_owned(success), failures: vec![to_owned(failure)] }
    }

    /// Adds another event to record on failure.
    #[must_use]
    pub fn and_failure(mut self, reason: &str, message: &str) -> Self {
        self.failures.push((reason.to_owned(), message.to_owned()));
        self
    }

    /// Returns the event to record on success.
    #[must_use]
    pub fn succeeded(&self, name: &str) -> EventPlan {
        self.event(EventKind::Normal, &self.success, name, "")
    }

    /// Returns the events to record on failure.
    pub fn failed(&self, name: &str, error: &str) -> impl Iterator<Item = EventPlan> {
        self.failures.iter().map(move |failure| self.event(EventKind::Warning, failure, name, error))
    }

    fn event(&self, kind: EventKind, (reason, message): &(String, String), name: &str, error: &str) -> EventPlan {
        let message = message.replace("{name}", name).replace("{error}", error);
        EventPlan { about: self.about.clone(), kind, reason: reason.clone(), message, action: String::new() }
    }
}

fn gvr_of<K: Object>() -> Gvr {
    Gvr::new(K::GROUP, K::VERSION, K::PLURAL)
}

impl Target {
    /// Identifies a typed object.
    pub fn of<K: Object>(object: &K) -> Self {
        Self { gvr: gvr_of::<K>(), key: ObjectKey::new(object.namespace(), object.name()) }
    }

    /// Identifies an object of a resource that is known only at run time.
    #[must_use]
    pub fn new(gvr: Gvr, key: ObjectKey) -> Self {
        Self { gvr, key }
    }

    /// Identifies an object of kind `K`, which need not exist.
    pub fn named<K: Object>(namespace: &str, name: &str) -> Self {
        Self { gvr: gvr_of::<K>(), key: ObjectKey::new(namespace, name) }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.gvr.group_resource(), self.key)
    }
}

impl Action {
    /// Creates the object, without Events. It is a failure if the name is taken.
    pub fn create<K: Object>(object: &K) -> Self {
        Self::Create { gvr: gvr_of::<K>(), object: charged(object), report: None, exists_is_fine: false }
    }

    /// Creates the object unless one with that name exists.
    pub fn ensure<K: Object>(object: &K) -> Self {
        Self::Create { gvr: gvr_of::<K>(), object: charged(object), report: None, exists_is_fine: true }
    }

    /// Replaces the object, unless it has changed since this version.
    pub fn update<K: Object>(object: &K) -> Self {
        Self::Update { gvr: gvr_of::<K>(), subresource: "", object: charged(object) }
    }

    /// Replaces the object's status, unless the object has changed since this version.
    pub fn update_status<K: Object>(object: &K) -> Self {
        Self::Update { gvr: gvr_of::<K>(), subresource: "status", object: charged(object) }
    }

    /// Deletes the object with this UID, with the default grace period and propagation.
    pub fn delete<K: Object>(object: &K) -> Self {
        Self::Delete {
            target: Target::of(object),
            uid: object.uid().to_owned(),
            version: None,
            grace_seconds: None,
            propagation: None,
            report: None,
        }
    }

    /// Applies a JSON merge patch to the object, or to its `subresource` unless that is empty.
    pub fn merge<K: Object>(object: &K, subresource: &'static str, patch: Value) -> Self {
        Self::Patch { target: Target::of(object), subresource, patch: PlannedPatch::Merge(patch), owner: None }
    }

    /// Applies a strategic merge patch to the object, or to its `subresource` unless that is empty.
    pub fn strategic<K: Object>(object: &K, subresource: &'static str, patch: Value) -> Self {
        Self::Patch { target: Target::of(object), subresource, patch: PlannedPatch::Strategic(patch), owner: None }
    }

    /// Applies the patch only if the owner still exists and is not being deleted.
    /// Source: `RecheckDeletionTimestamp` of `pkg/controller/controller_ref_manager.go`.
    #[must_use]
    pub fn if_controller_exists(mut self, controller: &OwnerReference) -> Self {
        if let Self::Patch { owner, .. } = &mut self {
            *owner = Some(controller.clone());
        }
        self
    }

    /// Records a core Event about the object.
    pub fn event<K: Object>(about: &K, kind: EventKind, reason: &str, message: impl Into<String>) -> Self {
        Self::Event(EventPlan {
            about: ObjectRef::of(about),
            kind,
            reason: reason.to_owned(),
            message: message.into(),
            action: String::new(),
        })
    }

    /// Adds events for the outcome of a create or delete.
    #[must_use]
    pub fn reported(mut self, events: Report) -> Self {
        if let Self::Create { report, .. } | Self::Delete { report, .. } = &mut self {
            *report = Some(events);
        }
        self
    }

    /// Sets the grace period of a deletion. Other actions are returned unchanged.
    #[must_use]
    pub fn with_grace(mut self, seconds: i64) -> Self {
        if let Self::Delete { grace_seconds, .. } = &mut self {
            *grace_seconds = Some(seconds);
        }
        self
    }

    /// Deletes the object only if its resource version is unchanged.
    #[must_use]
    pub fn unchanged<K: Object>(mut self, object: &K) -> Self {
        if let Self::Delete { version, .. } = &mut self {
            *version = Some(object.resource_version().to_owned()).filter(|version| !version.is_empty());
        }
        self
    }

    /// Sets the propagation policy of a deletion. Other actions are returned unchanged.
    #[must_use]
    pub fn propagated(mut self, policy: Propagation) -> Self {
        if let Self::Delete { propagation, .. } = &mut self {
            *propagation = Some(policy);
        }
        self
    }
}

impl Plan {
    /// The plan without actions or a requeue.
    #[must_use]
    pub fn nothing() -> Self {
        Self::default()
    }

    /// The plan of actions that do not depend on each other.
    pub fn independent(actions: impl IntoIterator<Item = Action>) -> Self {
        let actions = Vec::from_iter(actions);
        Self { dependencies: vec![0..0; actions.len()], actions, ..Self::default() }
    }

    /// Returns the API calls and Events, in the order in which they start.
    #[must_use]
    pub fn actions(&self) -> &[Action] {
        &self.actions
    }

    /// Appends an action that runs only if all earlier ones have succeeded.
    pub fn push(&mut self, action: Action) {
        self.dependencies.push(0..self.actions.len());
        self.actions.push(action);
    }

    /// Appends an action that runs whatever becomes of the earlier ones.
    pub fn push_independent(&mut self, action: Action) {
        self.dependencies.push(0..0);
        self.actions.push(action);
    }

    /// Appends a plan whose actions run only if all earlier ones have succeeded. Its requeue applies in any case.
    pub fn then(&mut self, next: Self) {
        self.append(next, &(0..self.actions.len()));
    }

    /// Appends a plan whose actions run whatever becomes of the earlier ones.
    pub fn join(&mut self, other: Self) {
        self.append(other, &(0..0));
    }

    /// The actions of `other` that depend on nothing get `dependencies`, and pass them on to the rest.
    fn append(&mut self, other: Self, dependencies: &Range<usize>) {
        let offset = self.actions.len();
        let moved = |own: Range<usize>| {
            if own.is_empty() { dependencies.clone() } else { own.start + offset..own.end + offset }
        };
        self.dependencies.extend(other.dependencies.into_iter().map(moved));
        self.actions.extend(other.actions);
        self.why.extend(other.why);
        if let Some(after) = other.requeue_after {
            self.requeue(after);
        }
    }

    pub(crate) fn dependencies(&self, position: usize) -> Range<usize> {
        self.dependencies[position].clone()
    }

    /// Records a decision and its reason. It adds no action.
    pub fn because(&mut self, choice: impl Into<String>, because: impl Into<String>) {
        self.why.push(Explanation { choice: choice.into(), because: because.into() });
    }

    /// Requeues after `after`, unless an earlier requeue is already set.
    pub fn requeue(&mut self, after: Duration) {
        self.requeue_after = Some(self.requeue_after.map_or(after, |before| before.min(after)));
    }

    /// Returns whether there are no actions. There may still be a requeue.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.actions.is_empty()
    }
}

/// Each action depends on those before it.
impl From<Vec<Action>> for Plan {
    fn from(actions: Vec<Action>) -> Self {
        Self { dependencies: (0..actions.len()).map(|position| 0..position).collect(), actions, ..Self::default() }
    }
}

/// One line per action, for transcripts.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for action in &self.actions {
            writeln!(f, "{action}")?;
        }
        if let Some(after) = self.requeue_after {
            writeln!(f, "again after {after:?}")?;
        }
        for why in &self.why {
            writeln!(f, "because {}: {}", why.choice, why.because)?;
        }
        Ok(())
    }
}

fn name_of(object: &Value) -> String {
    let text = |field: &str| object.pointer(field).and_then(Value::as_str).unwrap_or_default();
    let name = match text("/metadata/name") {
        "" => format!("{}*", text("/metadata/generateName")),
        name => name.to_owned(),
    };
    ObjectKey::new(text("/metadata/namespace"), name).to_string()
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create { gvr, object, .. } => write!(f, "create {} {}", gvr.group_resource(), name_of(object)),
            Self::Update { gvr, subresource: "status", object } => {
                let status = object.get("status").unwrap_or(&Value::Null);
                write!(f, "update {} {} status {status}", gvr.group_resource(), name_of(object))
            }
            Self::Update { gvr, subresource, object } => {
                let slash = if subresource.is_empty() { "" } else { "/" };
                write!(f, "update {}{slash}{subresource} {}", gvr.group_resource(), name_of(object))
            }
            Self::Patch { target, subresource, patch, .. } => {
                let (PlannedPatch::Json(value) | PlannedPatch::Merge(value) | PlannedPatch::Strategic(value)) = patch;
                write!(f, "patch {target} {subresource} {value}")
            }
            Self::Delete { target, grace_seconds, propagation, .. } => {
                write!(f, "delete {target}")?;
                if let Some(seconds) = grace_seconds {
                    write!(f, " grace {seconds}")?;
                }
                if let Some(policy) = propagation {
                    write!(f, " {}", policy.as_str())?;
                }
                Ok(())
            }
            Self::Post { target, subresource, object } => write!(f, "post {target} {subresource} {object}"),
            Self::Event(event) => {
                write!(f, "event {} {} {}: {}", event.about.name, event.kind.as_str(), event.reason, event.message)
            }
        }
    }
}
