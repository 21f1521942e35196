//! The Warning Events that upstream records when a controller's write fails.

use coracle_api_meta::{Value, reason};
use coracle_api_types::Object;
use coracle_driver::Failure;
use coracle_plan_core::{Action, EventKind, EventPlan, ObjectRef, Plan};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{Endpoints, Pod, Service};

/// Adds to `plan` the event about the previous plan's failure. A stale cache is not worth an event.
pub fn reported(
    mut plan: Plan,
    failure: Option<&Failure>,
    event: impl FnOnce(&Failure, &Plan) -> Option<EventPlan>,
) -> Plan {
    let failure =
        failure.filter(|failure| ![reason::CONFLICT, reason::ALREADY_EXISTS].contains(&failure.reason.as_str()));
    if let Some(event) = failure.and_then(|failure| event(failure, &plan)) {
        plan.push_independent(Action::Event(event));
    }
    plan
}

/// Source: `pkg/controller/endpointslice`.
pub fn endpoint_slices(service: &Service, failure: &Failure) -> EventPlan {
    let namespace = service.namespace();
    let name = service.name();
    let message = format!("Error updating Endpoint Slices for Service {namespace}/{name}: {}", failure.message);
    warning(ObjectRef::of(service), "FailedToUpdateEndpointSlices", message)
}

/// Source: `pkg/controller/endpoint`.
pub fn endpoints(service: &Service, current: Option<&Endpoints>, failure: &Failure) -> EventPlan {
    let namespace = service.namespace();
    let name = service.name();
    let error = &failure.message;
    if let Some(current) = current {
        let message = format!("Failed to update endpoint {namespace}/{name}: {error}");
        return warning(ObjectRef::of(current), "FailedToUpdateEndpoint", message);
    }
    let about = ObjectRef { namespace: namespace.into(), name: name.into(), ..ObjectRef::of(&Endpoints::default()) };
    let message = format!("Failed to create endpoint for service {namespace}/{name}: {error}");
    warning(about, "FailedToCreateEndpoint", message)
}

/// `retry` still creates the PVC that failed. Source: `pkg/controller/volume/ephemeral`.
pub fn ephemeral_volume(pod: &Pod, failure: &Failure, retry: &Plan) -> Option<EventPlan> {
    let claim = retry.actions().iter().find_map(|action| match action {
        Action::Create { object, .. } => object.pointer("/metadata/name").and_then(Value::as_str),
        _ => None,
    })?;
    let volume = claim.strip_prefix(pod.name())?.strip_prefix('-')?;
    let message = format!("ephemeral volume {volume}: create PVC {claim}: {}", failure.message);
    Some(warning(ObjectRef::of(pod), "FailedBinding", message))
}

/// `failed` is the plan that failed. Source: `pkg/controller/podautoscaler`.
pub fn autoscaler(scaler: &HorizontalPodAutoscaler, failure: &Failure, failed: &Plan) -> EventPlan {
    let rescale = failed.actions().iter().find_map(|action| match action {
        Action::Event(event) if event.reason == "SuccessfulRescale" => Some(&event.message),
        _ => None,
    });
    match rescale.filter(|_| failure.resource != HorizontalPodAutoscaler::PLURAL) {
        Some(size) => warning(ObjectRef::of(scaler), "FailedRescale", format!("{size}; error: {}", failure.message)),
        None => warning(ObjectRef::of(scaler), "FailedUpdateStatus", failure.message.clone()),
    }
}

fn warning(about: ObjectRef, reason: &str, message: String) -> EventPlan {
    EventPlan { about, kind: EventKind::Warning, reason: reason.to_owned(), message, action: String::new() }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PersistentVolumeClaim;

    use super::*;

    fn named<K: Object + Default>(name: &str) -> K {
        let mut object = K::default();
        (object.metadata_mut().namespace, object.metadata_mut().name) = (Some("d".into()), Some(name.into()));
        object
    }

    fn failure(resource: &str, reason: &str) -> Failure {
        Failure {
            verb: "update",
            resource: resource.into(),
            message: "denied".into(),
            reason: reason.into(),
            requeue_after: None,
        }
    }

    #[test]
    fn failed_writes_have_the_events_of_upstream() {
        let service = named("s");
        let scaler = named("h");
        let denied = failure("deployments", "Forbidden");
        let claims = Plan::from(vec![Action::ensure(&named::<PersistentVolumeClaim>("p-data"))]);
        let rescale = Plan::from(vec![Action::event(&scaler, EventKind::Normal, "SuccessfulRescale", "New size: 2")]);
        let events = [
            endpoint_slices(&service, &denied),
            endpoints(&service, None, &denied),
            endpoints(&service, Some(&named("s")), &denied),
            ephemeral_volume(&named("p"), &denied, &claims).expect("event"),
            autoscaler(&scaler, &denied, &rescale),
            autoscaler(&scaler, &failure("horizontalpodautoscalers", "Forbidden"), &rescale),
        ];
        assert_eq!(
            events.map(|event| format!("{} {}: {}", event.about.kind, event.reason, event.message)),
            [
                "Service FailedToUpdateEndpointSlices: Error updating Endpoint Slices for Service d/s: denied",
                "Endpoints FailedToCreateEndpoint: Failed to create endpoint for service d/s: denied",
                "Endpoints FailedToUpdateEndpoint: Failed to update endpoint d/s: denied",
                "Pod FailedBinding: ephemeral volume data: create PVC p-data: denied",
                "HorizontalPodAutoscaler FailedRescale: New size: 2; error: denied",
                "HorizontalPodAutoscaler FailedUpdateStatus: denied",
            ]
        );
    }

    #[test]
    fn conflicts_are_not_reported() {
        let events = |reason: &str| {
            let event = |failure: &Failure, _: &Plan| Some(endpoint_slices(&named("s"), failure));
            reported(Plan::nothing(), Some(&failure("endpointslices", reason)), event).actions().len()
        };
        assert_eq!([events("Forbidden"), events(""), events("Conflict")], [1, 1, 0]);
    }
}
