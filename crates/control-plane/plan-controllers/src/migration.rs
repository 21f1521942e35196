//! StorageVersionMigrations: which one runs, which objects it writes, and what it records.
//! Source: `pkg/controller/storageversionmigrator`.
//!
//! A migration begins by recording the store's resource version. Any object with a later one is up to date, so after a
//! restart it can list from the start and skip those that it has rewritten.

use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::{Gvr, ObjectExt as _, ObjectKey, Value};
use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_core::time::{left, seconds};
use coracle_plan_core::{Action, Plan, PlannedPatch, Target};
use jiff::Timestamp;
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

/// The verbs of a resource that can be migrated.
pub const VERBS: [&str; 3] = ["update", "patch", "list"];

const RUNNING: &str = "Running";
const SUCCEEDED: &str = "Succeeded";
const FAILED: &str = "Failed";
const CRD_CONDITION: &str = "StorageMigrating";
/// A migration may be created along with the CRD of its resource.
const DISCOVERY_WAIT_MAX: Duration = Duration::from_secs(60);
const DISCOVERY_PERIOD: Duration = Duration::from_secs(5);
/// A webhook's error may be longer than a condition's message can be.
const MESSAGE_CHARS_MAX: usize = 1024;

/// Returns the resource of CRDs.
#[must_use]
pub fn crds() -> Gvr {
    Gvr::new("apiextensions.k8s.io", "v1", "customresourcedefinitions")
}

/// Returns `resource.group` or `resource`, which is also the name of the CRD if there is one.
#[must_use]
pub fn resource_of(migration: &StorageVersionMigration) -> String {
    let resource = migration.spec.clone().unwrap_or_default().resource;
    Gvr::new(&resource.group, "", &resource.resource).group_resource()
}

/// Returns the one migration of a resource to work on: that which has begun, or else the oldest that waits.
#[must_use]
pub fn current<'a>(all: &'a [Arc<StorageVersionMigration>], resource: &str) -> Option<&'a StorageVersionMigration> {
    let own = all.iter().map(|migration| &**migration).filter(|migration| resource_of(migration) == resource);
    let open = own.filter(|migration| !is_true(migration, SUCCEEDED) && !is_true(migration, FAILED));
    open.min_by_key(|migration| {
        let created = migration.metadata.creation_timestamp.as_ref().map(|time| time.0);
        (!is_true(migration, RUNNING), created, migration.name())
    })
}

/// Returns the resource version at which the migration began, if it has.
#[must_use]
pub fn begun_at(migration: &StorageVersionMigration) -> Option<&str> {
    let version = migration.status.as_ref()?.resource_version.as_deref()?;
    (!version.is_empty() && is_true(migration, RUNNING)).then_some(version)
}

/// Returns whether an object has not been written since the migration began.
#[must_use]
pub fn is_due(object_version: &str, begun_at: &str) -> bool {
    match (object_version.parse::<u64>(), begun_at.parse::<u64>()) {
        (Ok(object_version), Ok(begun_at)) => object_version <= begun_at,
        _ => true,
    }
}

/// Returns whether a request that failed with this HTTP status is repeated. Any other ends the migration.
#[must_use]
pub fn is_transient(code: u16) -> bool {
    matches!(code, 401 | 408 | 429 | 500..)
}

/// Records in a CRD the generation whose storage version the objects will get. It must precede [`begin`].
#[must_use]
pub fn mark_crd(migration: &StorageVersionMigration, crd: &Value, now: Timestamp) -> Plan {
    let message = format!("Migration {} is running", migration.name());
    Plan::from(vec![patch_crd(crd, ("True", "MigrationRunning", &message), None, now)])
}

/// Records that the migration runs, from the resource version of a new list.
#[must_use]
pub fn begin(migration: &StorageVersionMigration, list_version: &str, now: Timestamp) -> Plan {
    let mut updated = migration.clone();
    let version = &mut updated.status.get_or_insert_default().resource_version;
    if version.as_deref().is_none_or(str::is_empty) {
        *version = Some(list_version.to_owned());
    }
    progress(&updated, 0, now)
}

/// Reports how many objects the migration has seen.
#[must_use]
pub fn progress(migration: &StorageVersionMigration, objects: usize, now: Timestamp) -> Plan {
    let message = match objects {
        0 => "The migration is running".to_owned(),
        _ => format!("The migration is running and has processed {objects} objects"),
    };
    let mut updated = migration.clone();
    set(&mut updated, RUNNING, ("True", "MigrationRunning", &message), now);
    Plan::from(vec![Action::update_status(&updated)])
}

/// Returns when to look again for a resource that discovery lacks, or `None` if the migration has failed.
#[must_use]
pub fn discovery_retry(migration: &StorageVersionMigration, now: Timestamp) -> Option<Duration> {
    let created = migration.metadata.creation_timestamp.as_ref()?;
    left(created.0, DISCOVERY_WAIT_MAX, now).map(|wait| wait.min(DISCOVERY_PERIOD))
}

/// Ends the migration, as a success unless there is an `error`.
#[must_use]
pub fn finish(migration: &StorageVersionMigration, crd: Option<&Value>, error: Option<&str>, now: Timestamp) -> Plan {
    let mut updated = migration.clone();
    if is_true(migration, RUNNING) {
        set(&mut updated, RUNNING, ("False", "MigrationCompleted", "Migration completed"), now);
    }
    match error {
        None => set(&mut updated, SUCCEEDED, ("True", "StorageVersionMigrationSucceeded", ""), now),
        Some(error) => set(&mut updated, FAILED, ("True", "StorageVersionMigrationFailed", error), now),
    }

    // The CRD comes first, so that a user who has waited for `Succeeded` can remove the old versions.
    let crd = crd.and_then(|crd| finish_crd(crd, error.is_none(), now));
    Plan::from(crd.into_iter().chain([Action::update_status(&updated)]).collect::<Vec<_>>())
}

fn finish_crd(crd: &Value, has_succeeded: bool, now: Timestamp) -> Option<Action> {
    let mark = crd["status"]["conditions"]
        .items()
        .iter()
        .find(|own| own["type"] == CRD_CONDITION && own["status"] == "True")?;
    if !has_succeeded {
        return Some(patch_crd(crd, ("False", "MigrationFailed", "The migration has failed"), None, now));
    }

    // After a change of the CRD, some objects may have another storage version.
    let is_unchanged = mark["observedGeneration"] == crd["metadata"]["generation"];
    let storage =
        crd["spec"]["versions"].items().iter().find(|version| version["storage"] == true).filter(|_| is_unchanged);
    let message = match storage {
        Some(_) => "The migration has succeeded and the stored versions have been updated",
        None => {
            "The migration has succeeded but the stored versions have not been updated due to a generation mismatch"
        }
    };
    Some(patch_crd(crd, ("False", "MigrationSucceeded", message), storage.map(|version| &version["name"]), now))
}

/// The patch applies only to this version of the CRD.
fn patch_crd(
    crd: &Value,
    (status, reason, message): (&str, &str, &str),
    stored: Option<&Value>,
    now: Timestamp,
) -> Action {
    let others = crd["status"]["conditions"].items().iter().filter(|condition| condition["type"] != CRD_CONDITION);
    let own = json!({"type": CRD_CONDITION, "status": status, "reason": reason, "message": message,
        "lastTransitionTime": seconds(now), "observedGeneration": crd["metadata"]["generation"]});
    let conditions: Vec<Value> = others.cloned().chain([own]).collect();

    let metadata = json!({"resourceVersion": crd["metadata"]["resourceVersion"]});
    let mut patch = json!({"metadata": metadata, "status": {"conditions": conditions}});
    if let Some(version) = stored {
        patch["status"]["storedVersions"] = json!([version]);
    }
    let target = Target::new(crds(), ObjectKey::new("", crd.name()));
    Action::Patch { target, subresource: "status", patch: PlannedPatch::Merge(patch), owner: None }
}

fn is_true(migration: &StorageVersionMigration, kind: &str) -> bool {
    let mut conditions = migration.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == kind && condition.status == "True")
}

fn set(
    migration: &mut StorageVersionMigration,
    kind: &str,
    (status, reason, message): (&str, &str, &str),
    now: Timestamp,
) {
    let conditions = migration.status.get_or_insert_default().conditions.get_or_insert_default();
    let before = conditions.extract_if(.., |condition| condition.type_ == kind).next();
    let since = before.filter(|before| before.status == status).map(|before| before.last_transition_time);
    conditions.push(Condition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.chars().take(MESSAGE_CHARS_MAX).collect(),
        observed_generation: migration.metadata.generation,
        last_transition_time: since.unwrap_or_else(|| seconds(now)),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn migration(name: &str, minute: u32) -> StorageVersionMigration {
        let metadata = json!({"name": name, "creationTimestamp": format!("1970-01-01T00:{minute:02}:00Z")});
        let spec = json!({"resource": {"group": "example.com", "resource": "things"}});
        StorageVersionMigration::from_value(&json!({"metadata": metadata, "spec": spec})).expect("a migration")
    }

    fn after(plan: &Plan) -> StorageVersionMigration {
        let Some(Action::Update { object, .. }) = plan.actions().last() else { panic!("{plan}") };
        StorageVersionMigration::from_value(object).expect("a migration")
    }

    fn crd_status(plan: &Plan) -> Option<Value> {
        let Action::Patch { patch: PlannedPatch::Merge(patch), .. } = &plan.actions()[0] else { return None };
        assert_eq!(patch["metadata"]["resourceVersion"], "7");
        Some(patch["status"].clone())
    }

    #[test]
    fn migrations_of_a_resource_take_turns() {
        let running = after(&begin(&migration("running", 9), "5", NOW));
        let chosen = |third: StorageVersionMigration| {
            let all = [migration("new", 2), migration("old", 1), third].map(Arc::new);
            assert_eq!(current(&all, "things"), None);
            current(&all, "things.example.com").map(|migration| migration.name().to_owned())
        };

        assert_eq!(begun_at(&running), Some("5"));
        assert_eq!(chosen(after(&finish(&running, None, None, NOW))).as_deref(), Some("old"));
        assert_eq!(chosen(after(&finish(&migration("a", 0), None, Some("no"), NOW))).as_deref(), Some("old"));
        assert_eq!(chosen(running).as_deref(), Some("running"));
    }

    #[test]
    fn stored_versions_shrink_only_after_a_success_with_the_same_crd() {
        let running = after(&begin(&migration("m", 0), "5", NOW));
        let mut crd = json!({"metadata": {"name": "things.example.com", "generation": 2, "resourceVersion": "7"},
            "spec": {"versions": [{"name": "v1", "storage": false}, {"name": "v2", "storage": true}]},
            "status": {"conditions": [{"type": "Established", "status": "True"}]}});
        crd["status"] = crd_status(&mark_crd(&running, &crd, NOW)).expect("a patch");
        let finished = |crd: &Value, error| crd_status(&finish(&running, Some(crd), error, NOW));

        let status = finished(&crd, None).expect("a patch");
        assert_eq!(status["storedVersions"], json!(["v2"]));
        assert_eq!(status["conditions"][0]["type"], "Established");
        assert!(finished(&crd, Some("denied")).expect("a patch")["storedVersions"].is_null());

        crd["metadata"]["generation"] = 3.into();
        crd["status"] = finished(&crd, None).expect("a patch");
        assert!(crd["status"]["storedVersions"].is_null());
        assert_eq!(finished(&crd, None), None, "a repetition must not take the new generation for the old");
    }

    #[test]
    fn skips_later_objects_and_waits_a_minute_for_discovery() {
        assert_eq!(["9", "10", "11", "?"].map(|version| is_due(version, "10")), [true, true, false, true]);
        let retry = |second| discovery_retry(&migration("m", 0), NOW + Duration::from_secs(second));
        assert_eq!([0, 60].map(retry), [Some(DISCOVERY_PERIOD), None]);
    }
}
