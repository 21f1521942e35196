//! Finds the images that use a PVC. A primary and its replica run the same program, whatever their labels say.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;

use super::{NAME_BYTES_MAX, numbered_claims_of, template_of};

/// Returns the pairs of a repository and one of the `known` PVCs that a container of a pod or a workload mounts.
///
/// Init containers do not count, because unrelated applications prepare their volumes with the same tools.
pub(super) fn mounted_claims<'a>(object: &'a Value, known: &BTreeSet<String>) -> Vec<(&'a str, String)> {
    let spec = if object.kind() == "Pod" { &object["spec"] } else { &template_of(object)["spec"] };
    let mut repositories = BTreeMap::<&str, BTreeSet<&str>>::new();
    for container in spec["containers"].items() {
        let repository = repository_of(container.str_at(&["image"]));
        for mount in container["volumeMounts"].items().iter().chain(container["volumeDevices"].items()) {
            repositories.entry(mount.str_at(&["name"])).or_default().insert(repository);
        }
    }

    // Each name is taken once, so that the result grows with the sum of mounts and PVCs.
    let mut pairs = Vec::new();
    let mut add = |volume_name: &str, claims: Vec<String>| {
        let repositories = repositories.remove(volume_name).unwrap_or_default();
        let Some((&repository, claim)) = repositories.first().zip(claims.first().cloned()) else { return };
        pairs.extend(repositories.iter().map(|repository| (*repository, claim.clone())));
        pairs.extend(claims.into_iter().map(|claim| (repository, claim)));
    };
    for name in BTreeSet::from_iter(object["spec"]["volumeClaimTemplates"].items().iter().map(Value::name)) {
        add(name, numbered_claims_of(object, name, known).map(|(claim, _)| claim.clone()).collect());
    }
    for volume in spec["volumes"].items() {
        let claim = format!("{}/{}", object.namespace(), volume.str_at(&["persistentVolumeClaim", "claimName"]));
        add(volume.str_at(&["name"]), Vec::from_iter(known.get(&claim).cloned()));
    }

    pairs.retain(|(repository, _)| !repository.is_empty());
    pairs
}

/// Returns an image's name without its tag and digest, and in the short form for Docker Hub.
fn repository_of(image: &str) -> &str {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    let name = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(name, _)| name);

    let hosts = ["docker.io/", "index.docker.io/", "registry-1.docker.io/"];
    let name = hosts.iter().find_map(|host| name.strip_prefix(host)).unwrap_or(name);
    let name = name.strip_prefix("library/").unwrap_or(name);
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_digests_and_the_forms_of_docker_hub_do_not_count() {
        for image in ["redis", "redis:7", "library/redis@sha256:00", "docker.io/library/redis:8@sha256:00"] {
            assert_eq!(repository_of(image), "redis");
        }
        for image in ["images.test:5000/redis", "images.test:5000/redis:7"] {
            assert_eq!(repository_of(image), "images.test:5000/redis");
        }
    }
}
