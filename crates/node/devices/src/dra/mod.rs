//! Prepares and unprepares ResourceClaims through DRA drivers. Source: kubelet `cm/dra`.

mod drivers;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_api_types::Object;
use coracle_client::Api;
use coracle_plan_core::devices::{allocated_devices, claim_name, claim_names, is_reserved_for};
use coracle_plan_core::owner::is_controlled_by;
use coracle_plugins::dra::{Claim, Claims, Device, PrepareResponse, UnprepareResponse};
use coracle_plugins::{call_on, describe};
use coracle_tasks::locked;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaim;
use serde::{Deserialize, Serialize};

use self::drivers::Driver;
use crate::checkpoint::Checkpoint;
use crate::locks::Locks;
use crate::{Error, Shared};

/// Source: `defaultClientCallTimeout`.
const CALL_WAIT_MAX: Duration = Duration::from_secs(45);

#[derive(Clone)]
pub(crate) struct DraManager(Arc<Inner>);

struct Inner {
    shared: Arc<Shared>,
    checkpoint: Checkpoint<State>,
    /// By driver name.
    drivers: Mutex<BTreeMap<String, Driver>>,
    /// The UIDs of claims that were prepared by this process. Others are prepared again, as after a reboot they must be.
    prepared: Mutex<BTreeSet<String>>,
    /// By claim UID.
    locks: Locks,
}

/// The content of the checkpoint: claims by UID.
pub(crate) type State = BTreeMap<String, ClaimRecord>;

/// A claim that drivers may have prepared. It is recorded before they are called, so that a crash cannot leak it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ClaimRecord {
    namespace: String,
    name: String,
    /// The UIDs of the pods that use it.
    pods: BTreeSet<String>,
    /// The devices that each driver returned; `None` until it has.
    drivers: BTreeMap<String, Option<Vec<Device>>>,
}

pub(crate) fn has_claims(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|spec| spec.resource_claims.is_some()) || claim_names(pod).next().is_some()
}

impl DraManager {
    pub fn start(shared: Arc<Shared>) -> Result<Self, Error> {
        let checkpoint = Checkpoint::open(shared.config.root_dir.join("claims.json"))?;
        let (drivers, prepared, locks) = Default::default();
        let manager = Self(Arc::new(Inner { shared, checkpoint, drivers, prepared, locks }));
        manager.0.shared.spawn(manager.clone().remove_stale_slices(None));
        Ok(manager)
    }

    pub fn holders(&self) -> Vec<String> {
        self.0.checkpoint.read(|state| state.values().flat_map(|record| record.pods.iter().cloned()).collect())
    }

    /// Counts the prepared claims, and those of each driver.
    pub fn claims_in_use(&self) -> (usize, BTreeMap<String, usize>) {
        self.0.checkpoint.read(count_prepared)
    }

    /// Prepares the pod's claims, after checking that it may use all of them, and that `check_driver` accepts their drivers.
    pub(crate) async fn prepare(
        &self,
        pod: &Pod,
        check_driver: &(dyn Fn(&str) -> Result<(), String> + Sync),
    ) -> Result<(), String> {
        let mut generated = Vec::new();
        for entry in pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten()) {
            generated.extend(claim_name(pod, entry)?.filter(|_| entry.resource_claim_name.is_none()));
        }
        let api = Api::<ResourceClaim>::namespaced(&self.0.shared.config.client, pod.namespace());
        let mut claims = Vec::new();
        for name in claim_names(pod).collect::<BTreeSet<_>>() {
            let claim = api.get(name).await.map_err(|error| format!("fetch ResourceClaim {name}: {error}"))?;
            let is_foreign = generated.contains(&name) && !is_controlled_by(&claim.metadata, pod.uid());
            if is_foreign || !is_reserved_for(&claim, pod) {
                let pod_name = pod.name();
                let pod_uid = pod.uid();
                let uid = claim.uid();
                return Err(format!("pod {pod_name} ({pod_uid}) is not allowed to use ResourceClaim {name} ({uid})"));
            }
            allocated_devices(&claim).try_for_each(|result| check_driver(&result.driver))?;
            claims.push(claim);
        }
        for claim in &claims {
            self.prepare_claim(claim, pod).await?;
        }
        Ok(())
    }

    async fn prepare_claim(&self, claim: &ResourceClaim, pod: &Pod) -> Result<(), String> {
        let uid = claim.uid();
        let name = claim.name();
        let _guard = self.0.locks.lock(uid).await;
        let names: BTreeSet<&String> = allocated_devices(claim).map(|result| &result.driver).collect();
        // A driver that was never called must not be needed to delete the pod.
        let endpoints = names.iter().map(|driver| self.endpoint(driver)).collect::<Result<Vec<_>, _>>()?;
        if self.0.checkpoint.update(|state| record(state, claim, pod))? {
            self.0.shared.notify();
        }
        if locked(&self.0.prepared).contains(uid) {
            return Ok(());
        }
        let request = request(uid, claim.namespace(), name);
        for (driver, endpoint) in names.into_iter().zip(endpoints) {
            let failed = |error: &str| {
                format!("NodePrepareResources failed for ResourceClaim {name}: DRA driver {driver}: {error}")
            };
            let response =
                call_on(endpoint.connection(), endpoint.version.prepare, request.clone(), CALL_WAIT_MAX).await;
            let mut response: PrepareResponse = response.map_err(|status| failed(&describe(&status)))?;
            let outcome = response.claims.remove(uid).ok_or_else(|| failed("the response omits the claim"))?;
            if !outcome.error.is_empty() {
                return Err(failed(&outcome.error));
            }
            self.change_record(uid, |record| drop(record.drivers.insert(driver.clone(), Some(outcome.devices))))?;
        }
        locked(&self.0.prepared).insert(uid.to_owned());
        Ok(())
    }

    /// Drops a pod from its claims, and unprepares those of which it was the last user.
    pub(crate) async fn unprepare(&self, pod_uid: &str) -> Result<(), String> {
        let uids: Vec<String> = self.0.checkpoint.read(|state| {
            state.iter().filter(|(_, record)| record.pods.contains(pod_uid)).map(|(uid, _)| uid.clone()).collect()
        });
        let mut result = Ok(());
        for uid in uids {
            result = result.and(self.unprepare_claim(&uid, pod_uid).await);
        }
        result
    }

    async fn unprepare_claim(&self, uid: &str, pod_uid: &str) -> Result<(), String> {
        let _guard = self.0.locks.lock(uid).await;
        let Some(record) = self.0.checkpoint.read(|state| state.get(uid).cloned()) else { return Ok(()) };
        if record.pods.iter().any(|other| other != pod_uid) {
            return self.change_record(uid, |record| record.pods.retain(|other| other != pod_uid));
        }
        locked(&self.0.prepared).remove(uid);
        let name = &record.name;
        let request = request(uid, &record.namespace, &record.name);
        for driver in record.drivers.keys() {
            let failed = |error: &str| {
                format!("NodeUnprepareResources failed for ResourceClaim {name}: DRA driver {driver}: {error}")
            };
            let endpoint = self.endpoint(driver)?;
            let response =
                call_on(endpoint.connection(), endpoint.version.unprepare, request.clone(), CALL_WAIT_MAX).await;
            let mut response: UnprepareResponse = response.map_err(|status| failed(&describe(&status)))?;
            let outcome = response.claims.remove(uid).ok_or_else(|| failed("the response omits the claim"))?;
            if !outcome.error.is_empty() {
                return Err(failed(&outcome.error));
            }
        }
        self.0.checkpoint.update(|state| {
            state.remove(uid);
            Ok(())
        })?;
        self.0.shared.notify();
        Ok(())
    }

    fn change_record(&self, uid: &str, change: impl FnOnce(&mut ClaimRecord)) -> Result<(), String> {
        let changed = self.0.checkpoint.update(|state| {
            if let Some(record) = state.get_mut(uid) {
                change(record);
            }
            Ok(())
        });
        changed.map(drop)
    }
}

fn count_prepared(state: &State) -> (usize, BTreeMap<String, usize>) {
    let mut total = 0;
    let mut by_driver = BTreeMap::new();
    for record in state.values().filter(|record| record.drivers.values().all(Option::is_some)) {
        total += 1;
        record.drivers.keys().for_each(|driver| *by_driver.entry(driver.clone()).or_default() += 1);
    }
    (total, by_driver)
}

fn request(uid: &str, namespace: &str, name: &str) -> Claims {
    Claims { claims: vec![Claim { namespace: namespace.to_owned(), uid: uid.to_owned(), name: name.to_owned() }] }
}

/// Records that a pod uses a claim. That must wait while an earlier claim of that name, or an earlier allocation of
/// this claim, is still prepared for a pod that was force-deleted.
fn record(state: &mut State, claim: &ResourceClaim, pod: &Pod) -> Result<(), String> {
    let namespace = claim.namespace();
    let name = claim.name();
    let mut same_name = state.iter().filter(|(_, record)| record.namespace == namespace && record.name == name);
    if let Some((old, _)) = same_name.find(|(uid, _)| *uid != claim.uid()) {
        return Err(format!(
            "old ResourceClaim with same name {name} and different UID {old} still exists (previous pod force-deleted?!)"
        ));
    }
    let record = state.entry(claim.uid().to_owned()).or_default();
    let is_reserved =
        |uid: &String| coracle_plan_core::devices::reservations(claim).iter().any(|user| user.uid == *uid);
    if !record.pods.is_empty() && !record.pods.iter().any(is_reserved) {
        return Err(format!("ResourceClaim {name} is still prepared for a pod that it is no longer reserved for"));
    }
    (record.namespace, record.name) = (namespace.to_owned(), name.to_owned());
    record.pods.insert(pod.uid().to_owned());
    for result in allocated_devices(claim) {
        record.drivers.entry(result.driver.clone()).or_default();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use coracle_json::{from_value, json};

    use super::*;

    #[test]
    fn only_prepared_claims_are_in_use() {
        let claim = |second: Option<Vec<Device>>| {
            let drivers = [("a".to_owned(), Some(Vec::new())), ("b".to_owned(), second)];
            ClaimRecord { drivers: drivers.into(), ..ClaimRecord::default() }
        };
        let state = [("done".to_owned(), claim(Some(Vec::new()))), ("half".to_owned(), claim(None))].into();
        assert_eq!(count_prepared(&state), (1, [("a".to_owned(), 1), ("b".to_owned(), 1)].into()));
    }

    #[test]
    fn waits_for_the_claims_of_force_deleted_pods() {
        let mut state = State::new();
        let mut add = |claim: &str, pod: &str, users: &[&str]| {
            let users: Vec<_> = users.iter().map(|uid| json!({"resource": "pods", "name": "p", "uid": uid})).collect();
            let claim = json!({"metadata": {"name": "c", "uid": claim}, "spec": {}, "status": {"reservedFor": users}});
            let pod = from_value(json!({"metadata": {"uid": pod}})).expect("pod");
            record(&mut state, &from_value(claim).expect("claim"), &pod).is_ok()
        };
        assert!(add("old", "a", &["a"]) && add("old", "b", &["a", "b"]));
        assert!(!add("new", "c", &["c"]) && !add("old", "c", &["c"]));
    }
}
