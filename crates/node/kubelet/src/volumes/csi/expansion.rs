//! The node's part of expanding a PVC, after the driver's resizer has grown the volume.
//! Source: `operationexecutor/node_expander.go`.

use coracle_api_meta::Quantity;
use coracle_api_types::Object;
use coracle_client::{Api, Patch, PatchParams, reference_to};
use coracle_json::{Value, json};
use coracle_plan_pods::resources::ResourceList;
use coracle_plugins::Code;
use coracle_plugins::csi::{self, CapacityRange, ExpandRequest, capability};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

use super::driver::{CallError, Driver};
use super::publication::Publication;
use super::request::{Request, secrets};
use crate::Result;
use crate::context::Context;

const IN_PROGRESS: &str = "NodeResizeInProgress";
const ERROR_CONDITION: &str = "NodeResizeError";
const RESIZE_CONDITIONS: [&str; 4] = ["Resizing", "FileSystemResizePending", "ControllerResizeError", ERROR_CONDITION];
const NOT_REQUIRED: &str = "volume.kubernetes.io/node-expansion-not-required";

/// Expands one publication whenever its PVC grows.
#[derive(Default)]
pub(super) struct Expander {
    /// The PVC's capacity when this node last had nothing to do.
    known: Option<Quantity>,
}

#[derive(Debug, PartialEq)]
enum Step {
    Nothing,
    /// Expand to this size, and update the PVC.
    Expand(Quantity),
    /// Expand to the PV's size if that is larger. The resizer does not report its progress in the PVC.
    CompareWithVolume,
    /// Another node has completed the PVC, and this one must still expand its own mount.
    Follow(Quantity),
}

impl Expander {
    /// Returns whether the volume was expanded. A failure becomes an event, and the pod keeps the old size.
    pub(super) async fn run(
        &mut self,
        ctx: &Context,
        publication: &Publication,
        request: &Request,
        driver: &Driver,
    ) -> bool {
        let Some(claim) = request.claim.as_ref().filter(|_| driver.has(capability::EXPAND_VOLUME)) else {
            return false;
        };
        let api = Api::<PersistentVolumeClaim>::namespaced(&ctx.client, claim.namespace());
        let Some(claim) = api.get(claim.name()).await.ok().filter(|fresh| fresh.uid() == claim.uid()) else {
            return false;
        };
        let name = &request.name;
        let node = &ctx.config.node_name;
        let (kind, reason, message) = match self.expand(ctx, publication, request, driver, claim.clone()).await {
            Ok(false) => return false,
            // Another pod's task has the same PVC in hand.
            Err(crate::Error::Client(error)) if error.is_conflict() => return false,
            Ok(true) => ("Normal", "FileSystemResizeSuccessful", format!("succeeded for volume {name:?} {node}")),
            Err(error) => ("Warning", "FileSystemResizeFailed", format!("failed for volume {name:?} : {error}")),
        };
        for object in [reference_to(&request.pod), reference_to(&claim)] {
            ctx.events.event(&object, kind, reason, &format!("MountVolume.NodeExpandVolume {message}"));
        }
        kind == "Normal"
    }

    async fn expand(
        &mut self,
        ctx: &Context,
        publication: &Publication,
        request: &Request,
        driver: &Driver,
        mut claim: PersistentVolumeClaim,
    ) -> Result<bool> {
        self.known = self.known.or(capacity(&claim));
        let step = next_step(&claim, self.known.filter(|_| request.has_access_mode("ReadWriteMany")));
        let size = match step {
            Step::Nothing => return Ok(false),
            Step::Expand(size) | Step::Follow(size) => size,
            Step::CompareWithVolume => {
                let volume = Api::<PersistentVolume>::all(&ctx.client).get(&request.name).await?;
                let size = volume.spec.and_then(|spec| storage(spec.capacity.as_ref()));
                let Some(size) = size.filter(|size| Some(*size) > capacity(&claim)) else { return Ok(false) };
                size
            }
        };
        if request.readonly {
            return Err(crate::Error::message("requested read-only file system"));
        }
        let arguments = arguments(ctx, publication, request, driver, size).await?;
        let _one_call = publication.volume.staged.lock().await;
        if matches!(step, Step::Expand(_)) {
            claim = patch(ctx, &claim, json!({"allocatedResourceStatuses": {"storage": IN_PROGRESS}})).await?;
        }
        let result = driver.call::<_, ()>(ctx, csi::EXPAND, arguments).await;
        if !matches!(step, Step::Follow(_)) && result.as_ref().err().is_none_or(|error| error.is_final) {
            patch(ctx, &claim, outcome(&claim, size, result.as_ref().err(), Timestamp::now())).await?;
        }
        result?;
        self.known = Some(size);
        Ok(true)
    }
}

/// `known` is given for a volume that other nodes may expand first.
fn next_step(claim: &PersistentVolumeClaim, known: Option<Quantity>) -> Step {
    let allocated = claim.status.as_ref().and_then(|status| storage(status.allocated_resources.as_ref()));
    match (state(claim), allocated, capacity(claim)) {
        (Some("NodeResizePending" | IN_PROGRESS), Some(size), _) => Step::Expand(size),
        (None, None, current) if requested(claim) > current => Step::CompareWithVolume,
        (None, _, Some(size))
            if known.is_some_and(|known| known < size) && claim.annotation(NOT_REQUIRED).is_none() =>
        {
            Step::Follow(size)
        }
        _ => Step::Nothing,
    }
}

/// Returns the changes to the PVC's status after the driver has answered.
fn outcome(claim: &PersistentVolumeClaim, size: Quantity, error: Option<&CallError>, now: Timestamp) -> Value {
    let conditions = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let Some(error) = error else {
        let kept: Vec<_> =
            conditions.filter(|condition| !RESIZE_CONDITIONS.contains(&condition.type_.as_str())).collect();
        return json!({"capacity": {"storage": size.to_string()}, "allocatedResourceStatuses": null, "conditions": kept});
    };
    let (earlier, kept): (Vec<_>, Vec<_>) = conditions.partition(|condition| condition.type_ == ERROR_CONDITION);
    let since =
        earlier.first().and_then(|condition| condition.last_transition_time.as_ref()).map_or(now, |time| time.0);
    let message = format!("failed to expand pvc with {}", error.message);
    let since = since.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let failed = json!({"type": ERROR_CONDITION, "status": "True", "lastTransitionTime": since, "message": message});
    let conditions: Vec<Value> = kept.into_iter().map(|condition| json!(condition)).chain([failed]).collect();
    let mut status = json!({"conditions": conditions});
    // The resizer takes up a changed request only once the current one is given up.
    let is_superseded = !earlier.is_empty() && requested(claim) != Some(size);
    if state(claim).is_some()
        && (is_superseded || [Code::InvalidArgument, Code::OutOfRange, Code::NotFound].contains(&error.code))
    {
        status["allocatedResourceStatuses"] = json!({"storage": "NodeResizeInfeasible"});
    }
    status
}

async fn arguments(
    ctx: &Context,
    publication: &Publication,
    request: &Request,
    driver: &Driver,
    size: Quantity,
) -> Result<ExpandRequest> {
    let staging =
        driver.has(capability::STAGE_UNSTAGE_VOLUME).then(|| driver.path(&publication.volume.record.staging()));
    Ok(ExpandRequest {
        volume_id: publication.record.handle.clone(),
        volume_path: driver.path(&publication.record.target(&publication.uid)),
        capacity_range: Some(CapacityRange { required_bytes: size.value() }),
        staging_target_path: staging.unwrap_or_default(),
        volume_capability: Some(request.capability(&driver.capabilities)),
        secrets: secrets(ctx, request.source.node_expand_secret_ref.as_ref()).await?,
    })
}

async fn patch(ctx: &Context, claim: &PersistentVolumeClaim, status: Value) -> Result<PersistentVolumeClaim> {
    let patch = Patch::Merge(json!({"metadata": {"resourceVersion": claim.resource_version()}, "status": status}));
    let api = Api::<PersistentVolumeClaim>::namespaced(&ctx.client, claim.namespace());
    Ok(api.patch_status(claim.name(), &patch, &PatchParams::default()).await?)
}

fn state(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.status.as_ref()?.allocated_resource_statuses.as_ref()?.get("storage").map(String::as_str)
}

fn capacity(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    storage(claim.status.as_ref()?.capacity.as_ref())
}

fn requested(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    storage(claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref())
}

fn storage(amounts: Option<&ResourceList>) -> Option<Quantity> {
    Quantity::parse(&amounts?.get("storage")?.0).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size(text: &str) -> Quantity {
        Quantity::parse(text).expect("a quantity")
    }

    /// Returns a PVC that requests 2Gi.
    fn claim(capacity: &str, allocated: Option<&str>, state: Option<&str>) -> PersistentVolumeClaim {
        let status = json!({
            "capacity": {"storage": capacity},
            "allocatedResources": allocated.map(|size| json!({"storage": size})),
            "allocatedResourceStatuses": state.map(|state| json!({"storage": state})),
            "conditions": [{"type": "FileSystemResizePending", "status": "True"}],
        });
        let claim = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}, "status": status});
        PersistentVolumeClaim::from_value(&claim).expect("a claim")
    }

    #[test]
    fn expands_only_when_it_is_the_turn_of_the_node() {
        for (claim, known, expected) in [
            (claim("1Gi", Some("2Gi"), Some("NodeResizePending")), None, Step::Expand(size("2Gi"))),
            (claim("1Gi", Some("2Gi"), Some("ControllerResizeInProgress")), None, Step::Nothing),
            (claim("1Gi", Some("2Gi"), Some("NodeResizeInfeasible")), None, Step::Nothing),
            (claim("1Gi", None, None), None, Step::CompareWithVolume),
            (claim("2Gi", Some("2Gi"), None), None, Step::Nothing),
            (claim("2Gi", Some("2Gi"), None), Some(size("1Gi")), Step::Follow(size("2Gi"))),
        ] {
            assert_eq!(next_step(&claim, known), expected, "{:?}", claim.status);
        }
    }

    #[test]
    fn only_some_errors_make_an_expansion_infeasible() {
        let claim = claim("1Gi", Some("2Gi"), Some(IN_PROGRESS));
        let after = |code: Option<Code>| {
            let error = code.map(|code| CallError { code, message: "no".to_owned(), is_final: true });
            outcome(&claim, size("2Gi"), error.as_ref(), Timestamp::UNIX_EPOCH)
        };
        assert_eq!(
            after(None),
            json!({"capacity": {"storage": "2Gi"}, "allocatedResourceStatuses": null, "conditions": []})
        );
        assert_eq!(
            after(Some(Code::OutOfRange))["allocatedResourceStatuses"]["storage"],
            json!("NodeResizeInfeasible")
        );
        let retried = after(Some(Code::Internal));
        assert!(retried.get("allocatedResourceStatuses").is_none());
        assert_eq!(retried["conditions"][1]["type"], json!(ERROR_CONDITION));
    }
}
