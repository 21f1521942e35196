//! Who may read an image.

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Pod;
use coracle_image::Reference;

const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// The authenticated client of a request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Caller {
    /// A control plane, or a user who may use the kubelet's whole API.
    Administrator,
    /// The node of this name.
    Node(String),
}

/// Returns whether `pod` entitles `node` to `image`. A mirror pod does not, because the node writes it itself.
pub(crate) fn entitles(pod: &Pod, node: &str, image: &str) -> bool {
    let Some(spec) = pod.spec.as_ref().filter(|spec| spec.node_name.as_deref() == Some(node)) else { return false };
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten()).map(|it| &it.image);
    let ephemeral = spec.ephemeral_containers.iter().flatten().map(|it| &it.image);
    let volumes = spec.volumes.iter().flatten().filter_map(|volume| Some(&volume.image.as_ref()?.reference));
    let Ok(wanted) = Reference::parse(image) else { return false };
    pod.annotation(MIRROR_ANNOTATION).is_none()
        && containers.chain(ephemeral).chain(volumes).flatten().any(|it| Reference::parse(it).as_ref() == Ok(&wanted))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn a_node_reads_only_the_images_of_pods_that_were_bound_to_it() {
        let pod = |metadata| {
            let spec = json!({"nodeName": "a", "containers": [{"name": "c", "image": "app"}],
                "initContainers": [{"name": "i", "image": "init:1"}],
                "ephemeralContainers": [{"name": "e", "image": "debug:1"}],
                "volumes": [{"name": "v", "image": {"reference": "data:1"}}]});
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
            Pod::from_slice(pod.to_string().as_bytes()).unwrap()
        };
        let bound = pod(json!({}));
        let mirror = pod(json!({"annotations": {MIRROR_ANNOTATION: ""}}));
        for image in ["docker.io/library/app:latest", "init:1", "debug:1", "data:1"] {
            assert!(entitles(&bound, "a", image), "{image}");
            assert!(!entitles(&bound, "b", image) && !entitles(&mirror, "a", image), "{image}");
        }
        assert!(["app:1", "other.example/app", ""].iter().all(|image| !entitles(&bound, "a", image)));
    }
}
