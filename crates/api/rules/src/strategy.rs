//! The [`Strategy`] trait and its single, table-driven implementation.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::LazyLock;

use coracle_api_meta::{FieldError, Gate, Gvk, KubeVersion, ObjectExt, Value};

use crate::cursor::{Cursor, Errors};
use crate::edit::{copy_field, copy_meta_field, remove_field, set_field};
use crate::equality::semantic_eq;
use crate::kinds::{CUSTOM, KINDS};
use crate::meta::{self, NameRule};
use crate::{gates, internal};

/// Defaulting, preparation and validation of one kind.
pub trait Strategy: Send + Sync {
    /// Sets default values. Idempotent, and also suitable for objects read from storage.
    fn default(&self, object: &mut Value);
    /// Like `default`, for an update of the stored object `old`, which already has its defaults.
    fn default_changed(&self, new: &mut Value, old: &Value);
    /// Clears fields that clients may not set and sets those that the server owns. `name` and `uid` must be set.
    fn prepare_for_create(&self, object: &mut Value);
    /// Restores the fields that an update of the main resource cannot change.
    fn prepare_for_update(&self, new: &mut Value, old: &Value);
    /// Increments `metadata.generation` if the desired state changed. Not called for `status` updates.
    fn update_generation(&self, new: &mut Value, old: &Value);
    /// Restores everything except `status` and the metadata that the kind lets status updates change.
    fn prepare_for_status_update(&self, new: &mut Value, old: &Value);
    /// Validates a new object.
    fn validate_create(&self, object: &Value) -> Vec<FieldError>;
    /// Validates an update of the main resource.
    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError>;
    /// Validates an update of the `status` subresource.
    fn validate_status_update(&self, new: &Value, old: &Value) -> Vec<FieldError>;

    /// Like `prepare_for_status_update`, for any subresource whose body is the object itself: `status`,
    /// `ephemeralcontainers`, `resize`, `finalize` or `approval`.
    fn prepare_for_subresource_update(&self, subresource: &str, new: &mut Value, old: &Value);
    /// Validates an update prepared by `prepare_for_subresource_update`.
    fn validate_subresource_update(&self, subresource: &str, new: &Value, old: &Value) -> Vec<FieldError>;

    /// Returns true if a PUT creates an object that does not exist.
    fn allow_create_on_update(&self) -> bool;
    /// Returns true if a PUT without a resource version overwrites the object.
    fn allow_unconditional_update(&self) -> bool;
    /// Returns the maximum length of a `generateName` prefix, which leaves room for a five-character suffix.
    fn generate_name_bytes_max(&self) -> usize {
        58
    }
    /// Returns warnings for a new object.
    fn warnings_on_create(&self, object: &Value) -> Vec<String>;
    /// Returns warnings for an update of the main resource.
    fn warnings_on_update(&self, new: &Value, old: &Value) -> Vec<String>;
    /// Returns warnings for a `status` update. Other subresources have no warnings.
    fn warnings_on_status_update(&self, new: &Value) -> Vec<String>;
    /// Returns true if deletion waits for a grace period, which it does only for pods.
    fn graceful_deletion(&self) -> bool;
    /// Returns the deletion grace period in seconds; 0 for all kinds but pods. `requested` comes from `DeleteOptions`.
    fn grace_seconds(&self, object: &Value, requested: Option<i64>) -> i64;
    /// Returns true if deletion orphans dependents when no propagation policy is given.
    fn orphans_dependents(&self) -> bool;
    /// Returns the fields that field selectors may use, including `metadata.name` and `metadata.namespace`.
    fn selectable_fields(&self) -> &'static [&'static str];
    /// Returns the value of a selectable field.
    fn field_value<'a>(&self, object: &'a Value, field: &str) -> Cow<'a, str>;
    /// Returns the dotted paths that a write to `subresource` (empty for the main resource) cannot set. Server-side
    /// apply takes no ownership of them.
    fn reset_fields(&self, subresource: &str) -> &'static [&'static str];
    /// Returns the only dotted paths (`*` for any item) that a write to `subresource` can set. If empty, it can set all
    /// but `reset_fields`.
    fn writable_fields(&self, subresource: &str) -> &'static [&'static str];
}

/// Returns the strategy of a kind in the default Kubernetes version.
#[must_use]
pub fn strategy(gvk: &Gvk) -> &'static dyn Strategy {
    strategy_in(gvk, KubeVersion::DEFAULT)
}

/// Returns the strategy of a kind in a Kubernetes version.
#[must_use]
pub fn strategy_in(gvk: &Gvk, kubernetes: KubeVersion) -> &'static dyn Strategy {
    static ALL: LazyLock<Vec<Versioned>> = LazyLock::new(|| {
        let rows = KINDS.iter().chain([&CUSTOM]);
        rows.flat_map(|row| KubeVersion::all().map(move |kubernetes| Versioned { row, kubernetes })).collect()
    });

    let is_match = |row: &KindStrategy| {
        row.kind == gvk.kind && row.group == gvk.group && (row.version.is_empty() || row.version == gvk.version)
    };
    let row = KINDS.iter().position(is_match).unwrap_or(KINDS.len());
    &ALL[row * KubeVersion::COUNT + kubernetes.index()]
}

/// A row of the table, with the Kubernetes version whose gates apply.
struct Versioned {
    row: &'static KindStrategy,
    kubernetes: KubeVersion,
}

impl Deref for Versioned {
    type Target = KindStrategy;

    fn deref(&self) -> &KindStrategy {
        self.row
    }
}

/// How writes to the main resource treat `status`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    /// The kind has no status subresource.
    None,
    /// Cleared on create, preserved on update.
    Subresource,
    /// Accepted on create, preserved on update.
    AcceptedOnCreate,
}

/// Which metadata a `status` update may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatusMeta {
    /// Labels, annotations, finalizers and owner references.
    Writable,
    /// Like `Writable`, except labels.
    ExceptLabels,
    /// Like `Writable`, except owner references and the deletion timestamp and grace period.
    Pod,
    /// Only managed fields.
    ReadOnly,
}

/// When an update also runs create validation: before update validation, after it, or never.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Revalidate {
    First,
    Last,
    Never,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Generation {
    /// Not tracked; the value sent on create is kept.
    None,
    /// Always 1.
    One,
    /// Incremented when the given top-level field changes.
    OnChange(&'static str),
    /// Like `OnChange`, but unset on new objects.
    OnChangeFromZero(&'static str),
    /// Incremented when `spec` or annotations change.
    SpecAndAnnotations,
    /// Incremented when anything but metadata and status changes.
    AllButMeta,
    /// Like `AllButMeta`, and also when labels change.
    AllAndLabels,
}

/// The strategy of one kind: a row of the table in [`crate::kinds`].
pub(crate) struct KindStrategy {
    pub group: &'static str,
    /// Empty matches every version.
    pub version: &'static str,
    pub kind: &'static str,
    /// `None` for custom resources, where the object's namespace decides.
    pub namespaced: Option<bool>,
    pub names: NameRule,
    pub default: fn(&mut Value),
    pub status: Status,
    pub status_meta: StatusMeta,
    pub generation: Generation,
    pub create: fn(&mut Value),
    pub update: fn(&mut Value, &Value),
    pub status_update: fn(&mut Value, &Value),
    pub validate: fn(&Cursor<'_>, &mut Errors),
    /// For most kinds, upstream's update validation includes create validation. For the others, `validate_update` is
    /// complete.
    pub revalidate: Revalidate,
    pub validate_update: fn(&Cursor<'_>, &Cursor<'_>, &mut Errors),
    pub validate_status: fn(&Cursor<'_>, &Cursor<'_>, &mut Errors),
    pub warnings: fn(&Value, Option<&Value>) -> Vec<String>,
    pub create_on_update: bool,
    pub unconditional_update: bool,
    pub orphans_dependents: bool,
    pub fields: &'static [&'static str],
}

const META: &str = "metadata";

impl Versioned {
    fn root<'v>(&self, object: &'v Value) -> Cursor<'v> {
        Cursor::root(object).in_version(self.kubernetes)
    }

    fn generation(&self) -> Generation {
        match self.kind {
            "HorizontalPodAutoscaler" if self.kubernetes.has(Gate::HPAGeneration) => Generation::OnChange("spec"),
            _ => self.row.generation,
        }
    }

    fn names(&self) -> NameRule {
        if self.kind == "Service" { NameRule::of_services(self.kubernetes) } else { self.row.names }
    }

    /// Returns true if a write to the main resource cannot set `status`.
    fn resets_status(&self) -> bool {
        self.status != Status::None
            && (self.kind != "ServiceCIDR" || self.kubernetes.has(Gate::ServiceCIDRStatusFieldWiping))
    }

    fn drop_disabled(&self, new: &mut Value, old: Option<&Value>) {
        gates::drop_disabled(self.kubernetes, self.kind, new, old);
    }

    fn is_namespaced(&self, object: &Value) -> bool {
        self.namespaced.unwrap_or_else(|| !object.namespace().is_empty())
    }

    /// Clears the namespace of a cluster-scoped object, which manifests may set.
    fn drop_namespace(&self, object: &mut Value) {
        if self.namespaced == Some(false) {
            object.remove_meta("namespace");
        }
    }

    /// Returns true for kinds whose metadata upstream validates in `core/validation`, where finalizers need a domain.
    fn requires_qualified_finalizers(&self) -> bool {
        const EXEMPT_GROUPS: [&str; 5] =
            ["apiextensions.k8s.io", "apiregistration.k8s.io", "coordination.k8s.io", "node.k8s.io", "policy"];
        let event = self.kind == "Event" && self.group.is_empty();
        self.namespaced.is_some()
            && !event
            && self.group != "admissionregistration.k8s.io"
            && !EXEMPT_GROUPS.contains(&self.group)
    }

    /// Validates metadata on every update. Source: `validateCommonFields` of `k8s.io/apiserver/pkg/registry/rest`.
    fn check_common(&self, object: &Value, new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
        meta::check(&new.get(META), self.is_namespaced(object), NameRule::PathSegment, errors);
        meta::check_update(&new.get(META), &old.get(META), errors);
    }

    /// Runs the kind's own validation of an update.
    fn check_update(&self, new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
        if self.revalidate == Revalidate::First {
            (self.validate)(new, errors);
        }
        (self.validate_update)(new, old, errors);
        if self.revalidate == Revalidate::Last {
            (self.validate)(new, errors);
        }
    }

    /// Validation ratcheting: drops errors that the stored object also has. Validation may have become stricter since
    /// it was created, and that must not block unrelated updates.
    fn drop_existing_errors(&self, old: &Cursor<'_>, errors: &mut Errors) {
        if errors.is_empty() {
            return;
        }
        let mut existing = Errors::new();
        meta::check(&old.get(META), self.is_namespaced(old.value()), NameRule::PathSegment, &mut existing);
        if self.requires_qualified_finalizers() {
            crate::validate::core::finalizer_names(&old.get(META), &mut existing);
        }
        (self.validate)(old, &mut existing);
        if !existing.is_empty() {
            let existing: BTreeSet<String> = existing.iter().map(ToString::to_string).collect();
            errors.retain(|error| !existing.contains(&error.to_string()));
        }
    }

    fn changed(&self, new: &Value, old: &Value) -> bool {
        // Both objects are in stored form, so an empty value that is still present is a non-nil pointer and counts.
        let field_changed =
            |field: &str| new.get(field).unwrap_or(&Value::Null) != old.get(field).unwrap_or(&Value::Null);
        let meta_changed = |field: &str| {
            !semantic_eq(new.at(&[META, field]).unwrap_or(&Value::Null), old.at(&[META, field]).unwrap_or(&Value::Null))
        };
        let content_changed = || {
            let keys = [new, old].into_iter().filter_map(Value::as_object).flat_map(coracle_json::Map::keys);
            keys.filter(|key| !matches!(key.as_str(), "apiVersion" | "kind" | META | "status"))
                .any(|key| field_changed(key))
        };
        match self.generation() {
            Generation::None | Generation::One => false,
            Generation::OnChange(field) | Generation::OnChangeFromZero(field) => field_changed(field),
            Generation::SpecAndAnnotations => field_changed("spec") || meta_changed("annotations"),
            Generation::AllButMeta => content_changed(),
            Generation::AllAndLabels => content_changed() || meta_changed("labels"),
        }
    }
}

fn only_metadata_changed(new: &Value, old: &Value) -> bool {
    let (Some(new), Some(old)) = (new.as_object(), old.as_object()) else { return false };
    new.len() == old.len() && new.iter().all(|(field, value)| field == META || old.get(field) == Some(value))
}

/// Returns true if only metadata other than labels and annotations changed, such as finalizers or owner references. No
/// kind-specific validation reads those.
fn only_lifecycle_metadata_changed(new: &Value, old: &Value) -> bool {
    let is_unchanged = |field: &str| new.at(&[META, field]) == old.at(&[META, field]);
    only_metadata_changed(new, old) && ["labels", "annotations"].into_iter().all(is_unchanged)
}

/// Restores everything but metadata and status from `old`.
fn keep_all_but_status(new: &mut Value, old: &Value) {
    let keys: Vec<String> = new.as_object().into_iter().flatten().map(|(key, _)| key.clone()).collect();
    let fixed = |key: &str| matches!(key, "apiVersion" | "kind" | META | "status");
    for key in keys.iter().filter(|key| !fixed(key) && old.get(key.as_str()).is_none()) {
        remove_field(new, key);
    }
    for (key, value) in old.as_object().into_iter().flatten().filter(|(key, _)| !fixed(key)) {
        set_field(new, key, value.clone());
    }
}

/// Metadata fields that `ResetObjectMetaForStatus` restores.
pub(crate) const STATUS_RESET_METADATA: [&str; 6] =
    ["deletionTimestamp", "generation", "labels", "annotations", "finalizers", "ownerReferences"];

impl Strategy for Versioned {
    fn default(&self, object: &mut Value) {
        (self.default)(object);
        gates::default_enabled(self.kubernetes, self.kind, object);
    }

    fn default_changed(&self, new: &mut Value, old: &Value) {
        let has_labels = matches!(self.kind, "Namespace" | "ReplicationController" | "Job" | "DaemonSet");
        if has_labels || !only_metadata_changed(new, old) {
            self.default(new);
        }
    }

    fn prepare_for_create(&self, object: &mut Value) {
        for field in ["deletionTimestamp", "deletionGracePeriodSeconds", "selfLink"] {
            object.remove_meta(field);
        }
        self.drop_namespace(object);
        if self.status == Status::Subresource && self.resets_status() && object.get("status").is_some() {
            remove_field(object, "status");
        }
        if matches!(self.generation(), Generation::OnChangeFromZero(_)) {
            object.remove_meta("generation");
        } else if self.generation() != Generation::None {
            object.set_meta("generation", 1);
        }
        self.drop_disabled(object, None);
        if self.kind == "Pod" && self.kubernetes.has(Gate::PodLevelResourcesFixDefaulting) {
            crate::defaults::pod::complete_pod_level_resources(object);
        }
        (self.create)(object);
        if self.kind == "Pod" && self.kubernetes.has(Gate::PodLevelResourcesFixKubeletQOSClass) {
            object["status"]["qosClass"] = crate::qos::class_ignoring_empty_pod_level(object).into();
        }
        self.default(object);
    }

    fn prepare_for_update(&self, new: &mut Value, old: &Value) {
        self.drop_namespace(new);
        if self.resets_status() {
            copy_field(new, old, "status");
        }
        // An older client drops the field that it does not know.
        if self.kind == "Pod"
            && self.kubernetes.has(Gate::PodLevelResourcesFixDefaulting)
            && new["spec"] != old["spec"]
            && new["spec"].is_object()
            && new["spec"]["resources"].is_null()
        {
            copy_field(&mut new["spec"], &old["spec"], "resources");
        }
        self.drop_disabled(new, Some(old));
        (self.update)(new, old);
    }

    fn update_generation(&self, new: &mut Value, old: &Value) {
        copy_meta_field(new, old, "generation");
        if self.changed(new, old) {
            let generation = old.at(&[META, "generation"]).and_then(Value::as_i64).unwrap_or_default();
            new.set_meta("generation", generation + 1);
        }
    }

    fn prepare_for_status_update(&self, new: &mut Value, old: &Value) {
        if self.status == Status::None {
            return;
        }
        keep_all_but_status(new, old);
        copy_meta_field(new, old, "generation");
        match self.status_meta {
            StatusMeta::Writable => {}
            StatusMeta::ExceptLabels => copy_meta_field(new, old, "labels"),
            StatusMeta::Pod => {
                copy_meta_field(new, old, "ownerReferences");
                copy_meta_field(new, old, "deletionTimestamp");
                copy_meta_field(new, old, "deletionGracePeriodSeconds");
            }
            StatusMeta::ReadOnly => STATUS_RESET_METADATA.iter().for_each(|field| copy_meta_field(new, old, field)),
        }
        self.drop_disabled(new, Some(old));
        (self.status_update)(new, old);
        // Their labels default to those of the template, which has just been restored.
        if matches!(self.kind, "Job" | "ReplicationController") && new.labels().is_none() {
            self.default(new);
        }
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = self.root(object);
        meta::check(&root.get(META), self.is_namespaced(object), self.names(), &mut errors);
        if self.requires_qualified_finalizers() {
            crate::validate::core::finalizer_names(&root.get(META), &mut errors);
        }
        (self.validate)(&root, &mut errors);
        internal::convert_error_values(object, &mut errors);
        errors.into_vec()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let object = new;
        let new = self.root(new);
        let old = self.root(old);
        // Upstream validates metadata once generically and once more per kind.
        self.check_common(object, &new, &old, &mut errors);
        meta::check_update(&new.get(META), &old.get(META), &mut errors);
        if self.requires_qualified_finalizers() {
            crate::validate::core::finalizer_names(&new.get(META), &mut errors);
        }
        if !only_lifecycle_metadata_changed(object, old.value()) {
            self.check_update(&new, &old, &mut errors);
        }
        self.drop_existing_errors(&old, &mut errors);
        internal::convert_error_values(object, &mut errors);
        errors.into_vec()
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let object = new;
        let new = self.root(new);
        let old = self.root(old);
        self.check_common(object, &new, &old, &mut errors);
        meta::check_update(&new.get(META), &old.get(META), &mut errors);
        (self.validate_status)(&new, &old, &mut errors);
        self.drop_existing_errors(&old, &mut errors);
        internal::convert_error_values(object, &mut errors);
        errors.into_vec()
    }

    fn prepare_for_subresource_update(&self, subresource: &str, new: &mut Value, old: &Value) {
        match (self.kind, subresource) {
            ("Pod", "ephemeralcontainers") => {
                crate::prepare::pod::ephemeral_containers(new, old);
                self.drop_disabled(new, Some(old));
            }
            ("Pod", "resize") => crate::prepare::pod::resize(self.kubernetes, new, old),
            ("Namespace", "finalize") => copy_field(new, old, "status"),
            ("CertificateSigningRequest", "approval") => crate::prepare::signing_request_approval(new, old),
            (_, "status") => self.prepare_for_status_update(new, old),
            _ => self.prepare_for_update(new, old),
        }
    }

    fn validate_subresource_update(&self, subresource: &str, new: &Value, old: &Value) -> Vec<FieldError> {
        let rule: fn(&Cursor<'_>, &Cursor<'_>, &mut Errors) = match (self.kind, subresource) {
            ("Pod", "ephemeralcontainers") => crate::validate::pod::update::ephemeral_containers,
            ("Pod", "resize") => crate::validate::pod::update::resize,
            ("Namespace", "finalize") => crate::validate::core::namespace_finalize,
            ("CertificateSigningRequest", "approval") => crate::validate::certificates::approval_update,
            (_, "status") => return self.validate_status_update(new, old),
            _ => return self.validate_update(new, old),
        };
        let mut errors = validate_meta_update(new, old);
        let object = new;
        let new = self.root(new);
        let old = self.root(old);
        rule(&new, &old, &mut errors);
        self.drop_existing_errors(&old, &mut errors);
        internal::convert_error_values(object, &mut errors);
        errors.into_vec()
    }

    fn allow_create_on_update(&self) -> bool {
        self.create_on_update
    }

    fn allow_unconditional_update(&self) -> bool {
        self.unconditional_update
    }

    fn warnings_on_create(&self, object: &Value) -> Vec<String> {
        (self.warnings)(object, None)
    }

    fn warnings_on_update(&self, new: &Value, old: &Value) -> Vec<String> {
        (self.warnings)(new, Some(old))
    }

    fn warnings_on_status_update(&self, new: &Value) -> Vec<String> {
        match (self.group, self.kind) {
            ("", "Service") => crate::validate::warnings::service_status(new),
            ("", "Pod") => crate::validate::warnings::pod_status(new),
            _ => Vec::new(),
        }
    }

    fn graceful_deletion(&self) -> bool {
        self.kind == "Pod" && self.group.is_empty()
    }

    fn grace_seconds(&self, object: &Value, requested: Option<i64>) -> i64 {
        if self.graceful_deletion() { crate::prepare::pod::grace_seconds(object, requested) } else { 0 }
    }

    fn orphans_dependents(&self) -> bool {
        self.orphans_dependents
    }

    fn selectable_fields(&self) -> &'static [&'static str] {
        match (self.fields, self.namespaced) {
            ([], _) => &["metadata.name", "metadata.namespace"],
            _ if self.kind == "ResourceSlice" && self.kubernetes.has(Gate::ResourceSlicePoolSelector) => {
                crate::fields::RESOURCE_SLICE_WITH_POOL
            }
            (fields, _) => fields,
        }
    }

    fn field_value<'a>(&self, object: &'a Value, field: &str) -> Cow<'a, str> {
        crate::fields::value(self.group, self.kind, object, field)
    }

    fn reset_fields(&self, subresource: &str) -> &'static [&'static str] {
        match (subresource, self.status, self.status_meta) {
            (_, Status::None, _) => &[],
            ("", ..) if self.kind == "CertificateSigningRequest" => &["status", "spec"],
            ("status", ..) if self.kind == "CertificateSigningRequest" => &["spec", "status.conditions"],
            ("approval", ..) => &["spec", "status.certificate"],
            ("", ..) if !self.resets_status() => &[],
            ("", ..) => &["status"],
            ("status", _, StatusMeta::ExceptLabels) => &["spec", "metadata.labels"],
            ("status", _, StatusMeta::Pod) => &["spec", "metadata.deletionTimestamp", "metadata.ownerReferences"],
            ("status", _, StatusMeta::ReadOnly) => &["spec", "metadata"],
            ("status", ..) => &["spec"],
            _ => &["status"],
        }
    }

    fn writable_fields(&self, subresource: &str) -> &'static [&'static str] {
        match (self.kind, subresource) {
            ("Pod", "ephemeralcontainers") => &["spec.ephemeralContainers"],
            ("Pod", "resize") => &[
                "spec.containers.*.resources",
                "spec.containers.*.resizePolicy",
                "spec.initContainers.*.resources",
                "spec.initContainers.*.resizePolicy",
            ],
            _ => &[],
        }
    }
}

fn validate_meta_update(new: &Value, old: &Value) -> Errors {
    let mut errors = Errors::new();
    meta::check_update(&Cursor::root(new).get(META), &Cursor::root(old).get(META), &mut errors);
    errors
}
