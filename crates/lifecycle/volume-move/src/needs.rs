//! Looks for what a new pod needs beyond a node: admission, its ConfigMaps and Secrets, its images and its host's files.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use coracle_api_meta::{ObjectExt as _, Quantity};
use coracle_client::{Client, Error, WriteParams};
use coracle_image::Reference;
use coracle_json::{Value, json};

use crate::api;
use crate::plan::Options;
use crate::workload::User;

const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(15);

/// Gives a user's pod what admission would add. Fails if it replaces a pod that runs, and could start on no node.
pub(crate) fn admit(client: &Client, user: &mut User) -> Result<()> {
    let is_running = user.present["status"]["phase"] == "Running";
    let mut pod = user.pod.clone();
    pod["metadata"]["name"] = Value::Null;
    pod["metadata"]["generateName"] = json!("move-");

    let dry_run = WriteParams { dry_run: true, ..WriteParams::default() };
    match api::wait(api::of(client, "pods", pod.namespace()).create(pod.to_string().into_bytes(), &dry_run)) {
        Ok(admitted) => user.pod["spec"] = coracle_json::from_slice::<Value>(&admitted)?["spec"].take(),
        Err(Error::Api(status)) => {
            // A quota still counts the present pod, and the caller may have fewer rights than a controller. Only the text tells.
            let is_excused = |text: &&str| status.message.contains(text);
            let proves_nothing =
                ["exceeded quota", "cannot create resource"].iter().any(is_excused) && !is_over_quota(&status.message);
            ensure!(proves_nothing || !is_running, "{} could not be created again: {}", user.label, status.message);
            request_limits(&mut user.pod);
        }
        Err(error) => return Err(error.into()),
    }

    for (kind, name) in required_objects(&user.pod).into_iter().filter(|_| is_running) {
        if matches!(api::get(client, &format!("{}s", kind.to_lowercase()), pod.namespace(), name), Ok(None)) {
            bail!("{} could not start again: its {kind} {name} does not exist", user.label);
        }
    }
    Ok(())
}

/// Returns whether a quota's rejection shows more in use than its limit. Then no pod can take the place of one that goes.
fn is_over_quota(message: &str) -> bool {
    let amounts = |label: &str| -> Vec<(&str, Quantity)> {
        let list = message.split_once(label).and_then(|(_, rest)| rest.split(", ").next()).unwrap_or_default();
        let pairs = list.split(',').filter_map(|pair| pair.split_once('='));
        pairs.filter_map(|(name, amount)| Some((name, Quantity::parse(amount).ok()?))).collect()
    };

    let limits = amounts(" limited: ");
    amounts(" used: ").iter().any(|(name, used)| limits.iter().any(|(other, limit)| name == other && used > limit))
}

/// Returns warnings. Fails for a `hostPath` that a pod can write to, since its data may be there.
pub(crate) fn check_host_paths(users: &[User], options: Options) -> Result<BTreeSet<String>> {
    let mut warnings = BTreeSet::new();
    for User { label, pod, .. } in users {
        for volume in pod["spec"]["volumes"].items() {
            let Some(path) = volume["hostPath"]["path"].as_str() else { continue };
            let mut mounts = containers(pod).flat_map(|container| container["volumeMounts"].items().iter());
            let is_writable = mounts.any(|mount| mount["name"] == volume["name"] && mount["readOnly"] != true);
            ensure!(
                !is_writable || options.leaves_host_paths,
                "{label} can write to the hostPath {path}, which would stay behind: see --leave-behind host-paths"
            );
            warnings.insert(format!("the hostPath {path} stays behind"));
        }
    }
    Ok(warnings)
}

/// Returns warnings. Fails for an image that `target` lacks, and that no registry is known to have.
pub(crate) fn check_images(
    client: &Client,
    users: &[User],
    nodes: &[Value],
    [source, target]: [&str; 2],
    options: Options,
) -> Result<BTreeSet<String>> {
    let is_control_plane = |node: &Value| !node["metadata"]["labels"][CONTROL_PLANE_LABEL].is_null();
    // In a cluster of `up`, no node may have the label.
    let is_labeled = nodes.iter().any(is_control_plane);
    let suppliers = nodes.iter().filter(|node| node.name() == target || !is_labeled || is_control_plane(node));
    let listed =
        nodes.iter().filter(|node| node.name() == target).flat_map(|node| node["status"]["images"].items().iter());
    let listed = Vec::from_iter(
        listed.flat_map(|it| it["names"].items().iter()).filter_map(|it| Reference::parse(it.as_str()?).ok()),
    );

    let mut warnings = BTreeSet::new();
    for (image, policy) in BTreeSet::from_iter(users.iter().flat_map(|user| images(&user.pod))) {
        if Reference::parse(image).is_ok_and(|name| listed.contains(&name))
            || suppliers.clone().any(|node| has_own(client, node.name(), image))
        {
            continue;
        }
        ensure!(
            options.leaves_images || (policy != "Never" && !has_own(client, source, image)),
            "the image {image} would stay behind, and node {target} lacks it: run `coracle image fetch {source} {image}` on a \
             control plane, or see --leave-behind images"
        );
        warnings.insert(format!("node {target} has to pull the image {image} before a pod can start"));
    }
    Ok(warnings)
}

/// Returns whether a command has put the image on a node, as opposed to a pod.
fn has_own(client: &Client, node: &str, image: &str) -> bool {
    let query = form_urlencoded::Serializer::new(String::new()).append_pair("image", image).finish();
    let path = format!("/api/v1/nodes/{node}/proxy/images/name?{query}");
    matches!(api::wait(async { tokio::time::timeout(RESPONSE_TIME_MAX, client.get(&path)).await }), Ok(Ok(_)))
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    pod["spec"]["initContainers"].items().iter().chain(pod["spec"]["containers"].items().iter())
}

/// Returns each image with its pull policy.
fn images(pod: &Value) -> impl Iterator<Item = (&str, &str)> {
    let of_volumes =
        pod["spec"]["volumes"].items().iter().map(|it| (&it["image"]["reference"], &it["image"]["pullPolicy"]));
    let all = containers(pod).map(|it| (&it["image"], &it["imagePullPolicy"])).chain(of_volumes);
    all.filter_map(|(image, policy)| Some((image.as_str()?, policy.as_str().unwrap_or_default())))
}

/// A pod gets this default, but not its template. Source: `SetDefaults_Pod`.
fn request_limits(pod: &mut Value) {
    for list in ["initContainers", "containers"] {
        for container in pod["spec"][list].as_array_mut().into_iter().flatten() {
            let mut requests = container["resources"]["limits"].clone();
            for (name, amount) in container["resources"]["requests"].as_object().into_iter().flatten() {
                requests[name.as_str()] = amount.clone();
            }
            container["resources"]["requests"] = requests;
        }
    }
}

/// Returns the kinds and names of the objects without which no container starts.
fn required_objects(pod: &Value) -> BTreeSet<(&'static str, &str)> {
    let volumes = || pod["spec"]["volumes"].items().iter();
    let projected = volumes().flat_map(|volume| volume["projected"]["sources"].items().iter());
    let variables = containers(pod)
        .flat_map(|it| it["env"].items().iter().map(|it| &it["valueFrom"]).chain(it["envFrom"].items().iter()));

    let mut found = BTreeSet::new();
    for source in volumes().chain(projected).chain(variables) {
        for (kind, fields) in [
            ("ConfigMap", ["configMap", "configMapRef", "configMapKeyRef"]),
            ("Secret", ["secret", "secretRef", "secretKeyRef"]),
        ] {
            let required = fields.into_iter().map(|field| &source[field]).filter(|it| it["optional"] != true);
            found.extend(required.filter_map(|it| Some((kind, it["name"].as_str().or(it["secretName"].as_str())?))));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_path_is_always_named_and_refused_if_it_is_writable() {
        for (read_only, leaves_host_paths, passes) in [(true, false, true), (false, false, false), (false, true, true)]
        {
            let pod = json!({"spec": {
                "volumes": [{"name": "v", "hostPath": {"path": "/uploads"}}],
                "initContainers": [{"volumeMounts": [{"name": "v", "readOnly": read_only}]}],
            }});
            let user = User { label: String::new(), pod, present: Value::Null };
            let result = check_host_paths(&[user], Options { leaves_host_paths, ..Options::default() });
            assert!(result.is_ok() == passes && format!("{result:?}").contains("/uploads"), "{result:?}");
        }
    }

    #[test]
    fn optional_objects_are_not_required() {
        let pod = json!({"spec": {
            "volumes": [{"secret": {"secretName": "a"}}, {"projected": {"sources": [{"configMap": {"name": "b"}}]}}],
            "containers": [{
                "env": [{"name": "X", "valueFrom": {"secretKeyRef": {"name": "c"}}}],
                "envFrom": [{"configMapRef": {"name": "d", "optional": true}}],
            }],
        }});
        assert_eq!(required_objects(&pod), [("Secret", "a"), ("ConfigMap", "b"), ("Secret", "c")].into());
    }

    #[test]
    fn a_full_quota_has_room_for_a_replacement_and_an_exceeded_one_has_none() {
        let message = |used: &str| {
            format!("exceeded quota: q, requested: cpu=1,pods=1, used: cpu={used},pods=2, limited: cpu=2,pods=2")
        };
        assert_eq!(["2", "2500m"].map(|used| is_over_quota(&message(used))), [false, true]);
    }
}
