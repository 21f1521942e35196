//! Explains an image that cannot be pulled.

use std::collections::BTreeSet;

use base64::Engine as _;
use coracle_api_meta::{ObjectExt as _, Value};

use super::container::Container;
use super::exam::{Exam, Fault};
use super::fields::{keys, listed, message, name, remedy_for, texts};
use super::stale;

const PULL_FAILED: &str = "Failed to pull";
const DENIED: &[&str] = &["unauthorized", "denied", "authoriz", "authenticat", "forbidden", "credentials"];
const PULL: &[(&str, &str)] = &[
    ("toomanyrequests|too many requests", "the registry limits pulls: add `imagePullSecrets`, or use a mirror"),
    ("no match for platform|no matching manifest", "use an image that is built for the node's architecture"),
    ("http response to https", "the registry has no TLS: start the node with --insecure-registry"),
    ("x509|certificate", "make the node trust the registry's certificate authority"),
    ("no space left", "free disk space on the node"),
    // The errors of mirrors come before that of the registry, and each ends with a semicolon.
    (": not found; ", "correct the image's name or tag, or add another mirror: a mirror does not have it"),
    (
        "no such host|lookup |dial tcp|timeout|unreachable|connection refused",
        "the node does not reach the registry: correct its name or port, or the node's DNS, proxy or firewall, or start it with --registry-mirror URL",
    ),
    ("not found|manifest unknown|name unknown", "correct the image's name or tag: the registry does not have it"),
];

/// Whether an event says that the kubelet could not get an image.
pub fn is_failure(event: &Value) -> bool {
    matches!(event.str_at(&["reason"]), "ErrImageNeverPull" | "InspectFailed")
        || message(event).starts_with(PULL_FAILED)
}

pub fn examine(exam: &mut Exam<'_>, container: &Container<'_>) -> Fault {
    let image = container.spec.str_at(&["image"]);
    let waiting = &container.status["state"]["waiting"];
    let mut said = message(waiting);
    let mut reason = waiting.str_at(&["reason"]);
    // A back-off does not say what has failed.
    if (reason.is_empty() || reason.ends_with("BackOff"))
        && !said.contains("ErrImagePull")
        && let Some(event) = container.events(exam).into_iter().rfind(|event| is_failure(event))
    {
        said = message(event);
        reason = event.str_at(&["reason"]);
    }

    let fault = Fault::new(format!("cannot get the image {image} of container {}", container.name()));
    let mut fault = fault.details([said.clone()]);
    let error = said.replace(image, "").to_lowercase();
    let has_host = |first: &&str| first.contains(['.', ':']) || *first == "localhost";
    let registry = image.split_once('/').map(|(first, _)| first).filter(has_host);
    if reason == "InvalidImageName" {
        return fault.remedy("write it as HOST/NAME:TAG, in lower case and without a scheme");
    }

    let is_local = error.contains("the image was built on this node")
        || stale::current_id(exam.view, exam.object, image).is_some();
    if is_local && container.spec["imagePullPolicy"] == "Always" {
        return fault.remedy("set `imagePullPolicy: IfNotPresent`: the image was built or loaded here");
    }
    fault = fault.remedies(other_tags(exam.view.peek("nodes", ""), image));
    match reason {
        "ErrImageNeverPull" => {
            fault.remedy("correct the image's name or tag, or build or load the image on the pod's node")
        }
        _ if DENIED.iter().any(|phrase| error.contains(phrase)) => denied(exam, fault, registry),
        _ => fault.remedies(remedy_for(&error, PULL)),
    }
}

/// Names the tags that the nodes have of an image's repository.
fn other_tags(nodes: &[Value], image: &str) -> Option<String> {
    let images = nodes.iter().flat_map(|node| node["status"]["images"].items());
    let names = images.flat_map(|it| texts(&it["names"])).filter(|it| !it.contains('@')).map(short_name);
    let wanted = short_name(image);
    let tags: BTreeSet<&str> = names.filter(|it| repository(it) == repository(wanted) && *it != wanted).collect();
    (!tags.is_empty()).then(|| format!("use a tag that is here already: {}", listed(tags)))
}

fn short_name(image: &str) -> &str {
    let name = image.strip_prefix("docker.io/").unwrap_or(image);
    name.strip_prefix("library/").unwrap_or(name)
}

fn repository(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or(image);
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}

fn denied(exam: &mut Exam<'_>, fault: Fault, registry: Option<&str>) -> Fault {
    let references = exam.object["spec"]["imagePullSecrets"].items();
    let registry = registry.unwrap_or("docker.io");
    let mut remedies = Vec::new();
    for reference in references {
        let subject = exam.neighbor("secrets", name(reference));
        let secret = match exam.view.get(&subject) {
            Ok(Some(secret)) => secret,
            Ok(None) => {
                exam.link(&subject, "imagePullSecrets");
                return fault.because(subject);
            }
            Err(_) => continue,
        };
        remedies.push(match registries(secret) {
            None if secret["type"] == "kubernetes.io/dockercfg" => continue,
            None => {
                format!("create {} with `kubectl create secret docker-registry`: its type is wrong", subject.object)
            }
            Some(hosts) if !hosts.iter().any(|host| host.contains(registry) || host.contains('*')) => {
                format!("{} has credentials for {}, not for {registry}", subject.object, listed(hosts))
            }
            Some(_) => format!("correct the user and password in {}, or the image's name", subject.object),
        });
    }
    let advice = format!("correct the image's name, or add `imagePullSecrets` with credentials for {registry}");
    fault.remedies(remedies).remedies(references.is_empty().then_some(advice))
}

/// Returns the registries of a pull Secret, or `None` if it is none.
fn registries(secret: &Value) -> Option<Vec<String>> {
    let encoded =
        secret["data"][".dockerconfigjson"].as_str().filter(|_| secret["type"] == "kubernetes.io/dockerconfigjson");
    let config: Value =
        coracle_json::from_slice(&base64::engine::general_purpose::STANDARD.decode(encoded?).ok()?).ok()?;
    Some(keys(&config["auths"]).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_a_mirror_that_lacks_the_image() {
        let error = "mirror a.test: docker.io/library/app:1: not found; registry-1.docker.io: dial tcp: i/o timeout";
        assert!(remedy_for(error, PULL).unwrap().ends_with("a mirror does not have it"));
    }

    #[test]
    fn suggests_the_tags_of_the_same_repository() {
        let names =
            ["docker.io/library/app:1", "docker.io/library/app@sha256:0", "docker.io/team/app:2", "host:5000/app:3"];
        let nodes = [coracle_json::json!({"status": {"images": [{"names": names}]}})];
        let suggested =
            |image| other_tags(&nodes, image).map(|it| it.rsplit(' ').next().unwrap_or_default().to_owned());
        for (image, expected) in
            [("app", Some("app:1")), ("host:5000/app", Some("host:5000/app:3")), ("app:1", None), ("web", None)]
        {
            assert_eq!(suggested(image).as_deref(), expected, "{image}");
        }
    }
}
