//! AlwaysPullImages: forces the pull policy `Always`, so that a cached image cannot be used without credentials.
//! Source: `plugin/pkg/admission/alwayspullimages`.

use std::collections::BTreeSet;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Status, Value};

use super::{Operation, Request, aggregate, list, set};

const ALWAYS: &str = "Always";
const CONTAINERS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// Returns true for a pod create, and for an update that introduces a new image.
fn applies(request: &Request<'_>, pod: &Value) -> bool {
    let images = |pod: &Value| -> BTreeSet<String> {
        let all = CONTAINERS.into_iter().flat_map(|kind| list(pod, &["spec", kind]));
        all.map(|container| container.str_at(&["image"]).to_owned()).collect()
    };
    let no_new_images =
        request.operation == Operation::Update && request.old.is_some_and(|old| images(pod).is_subset(&images(old)));
    request.is("", "pods") && request.is_write() && !no_new_images
}

pub(super) fn mutate(request: &Request<'_>, pod: &mut Value) {
    if !applies(request, pod) {
        return;
    }
    let Some(spec) = pod.get_mut("spec") else { return };
    for kind in CONTAINERS {
        for container in spec.get_mut(kind).and_then(Value::as_array_mut).into_iter().flatten() {
            set(container, "imagePullPolicy", ALWAYS);
        }
    }
    for volume in spec.get_mut("volumes").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(image) = volume.get_mut("image") {
            set(image, "pullPolicy", ALWAYS);
        }
    }
}

pub(super) fn validate(request: &Request<'_>, pod: &Value) -> Result<(), Status> {
    if !applies(request, pod) {
        return Ok(());
    }
    let mut errors = Vec::new();
    let mut check = |path: FieldPath, policy: &str| {
        if policy != ALWAYS {
            let error = FieldError::not_supported(&path, policy, &[ALWAYS]);
            errors.push(request.forbidden(&error.to_string()).message);
        }
    };
    let spec = FieldPath::new("spec");
    for kind in CONTAINERS {
        for (index, container) in list(pod, &["spec", kind]).enumerate() {
            check(spec.child(kind).index(index).child("imagePullPolicy"), container.str_at(&["imagePullPolicy"]));
        }
    }
    for (index, volume) in list(pod, &["spec", "volumes"]).enumerate() {
        if let Some(image) = volume.get("image") {
            let path = spec.child("volumes").index(index).child("image").child("pullPolicy");
            check(path, image.str_at(&["pullPolicy"]));
        }
    }
    // Upstream returns a plain aggregate error, which becomes a 500.
    aggregate(&errors).map_or(Ok(()), |message| Err(Status::failure(500, "", message)))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::super::testing::{Cluster, Write, enabling};
    use super::*;

    #[test]
    fn forces_pull_policy_always() {
        let settings = enabling(&["AlwaysPullImages"]);
        let pod = |image: &str, policy: &str| {
            let container = json!({"name": "c", "image": image, "imagePullPolicy": policy});
            json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"containers": [container], "initContainers": [container],
                "volumes": [{"name": "v", "image": {"pullPolicy": policy}}]}})
        };
        let cluster = Cluster::with(&[]);
        let (admitted, _) =
            Write::create("", "pods").run_with(&cluster, &pod("a", "Never"), &settings).expect("admitted");
        let policies = |pod: &Value| {
            let at = |path: &str| pod.pointer(path).and_then(Value::as_str).unwrap_or_default().to_owned();
            [
                at("/spec/containers/0/imagePullPolicy"),
                at("/spec/initContainers/0/imagePullPolicy"),
                at("/spec/volumes/0/image/pullPolicy"),
            ]
        };
        assert_eq!(policies(&admitted), ["Always"; 3]);
        // A pod created before the plugin was enabled keeps its policy until an image changes.
        let update = Write::update("", "pods", pod("a", "Never"));
        assert_eq!(
            policies(&update.run_with(&cluster, &pod("a", "Never"), &settings).expect("admitted").0),
            ["Never"; 3]
        );
        assert_eq!(
            policies(&update.run_with(&cluster, &pod("b", "Never"), &settings).expect("admitted").0),
            ["Always"; 3]
        );
        let create = Write::create("", "pods");
        let unmutated = pod("a", "Never");
        let rejected = validate(&create.request(&unmutated), &unmutated).expect_err("policy changed after mutation");
        assert_eq!(
            rejected.message,
            r#"[pods "p" is forbidden: spec.initContainers[0].imagePullPolicy: Unsupported value: "Never": supported values: "Always", pods "p" is forbidden: spec.containers[0].imagePullPolicy: Unsupported value: "Never": supported values: "Always", pods "p" is forbidden: spec.volumes[0].image.pullPolicy: Unsupported value: "Never": supported values: "Always"]"#
        );
    }
}
