//! Chooses the node that some volumes move to, or says why it cannot take them.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use coracle_api_meta::ObjectExt as _;
use coracle_client::Client;
use coracle_json::{Value, from_value, json};
use coracle_volumes::tree::Outline;

use crate::disks::{self, Disks};
use crate::fit::Fit;
use crate::plan::Options;
use crate::volume::Volume;
use crate::workload::{self, User};
use crate::{api, jobs, needs, owners};

/// Returns `wanted`, or else the best other node than `source`, if the volumes fit there and their users can run there.
/// Also returns warnings. The `avoided` nodes are tried last.
pub(crate) fn choose(
    client: &Client,
    volumes: &[Volume],
    source: &str,
    wanted: Option<&str>,
    avoided: &BTreeSet<String>,
    options: Options,
) -> Result<(String, BTreeSet<String>)> {
    let nodes = api::list(client, "nodes", "")?;
    let is_candidate = |node: &&Value| wanted.map_or(node.name() != source, |name| node.name() == name);
    let mut candidates = Vec::from_iter(nodes.iter().filter(is_candidate));
    ensure!(
        !candidates.is_empty(),
        "there is no {}",
        wanted.map_or("other node".to_owned(), |name| format!("node {name}"))
    );

    let (users, fit) = simulate(client, volumes)?;
    let scores = fit.scores()?;
    candidates.sort_by_key(|node| (avoided.contains(node.name()), Reverse(scores.get(node.name()).copied())));

    let outlines =
        volumes.iter().map(|volume| Ok((volume, disks::measure(client, volume)?))).collect::<Result<Vec<_>>>()?;
    let warnings = &needs::check_host_paths(&users, options)? | &fit.warnings;

    let check = |node: &Value| {
        if let Some(obstacle) = fit.obstacle(node.name())? {
            bail!(obstacle);
        }
        let source = volumes.iter().map(|it| it.local.node.as_str()).find(|it| *it != node.name()).unwrap_or(source);
        let mut warnings = needs::check_images(client, &users, &nodes, [source, node.name()], options)?;
        warnings.extend(check_storage(client, node, &outlines, options)?);
        if let Some(volume) = volumes.first().filter(|_| avoided.contains(node.name())) {
            let claim = &volume.local.claim;
            warnings.insert(format!(
                "PVC {claim} has no pod, and node {} has a volume that may be its replica",
                node.name()
            ));
        }
        Ok(warnings)
    };

    let mut reasons = Vec::new();
    for node in candidates {
        match check(node) {
            Ok(more) => return Ok((node.name().to_owned(), &warnings | &more)),
            Err(error) => reasons.push(format!("{error:#}")),
        }
    }
    bail!(reasons.join("; "))
}

/// Returns the users of some volumes of one namespace, and the scheduler's view of them. Fails if one could start nowhere.
pub(crate) fn simulate(client: &Client, volumes: &[Volume]) -> Result<(Vec<User>, Fit)> {
    let Some((namespace, claim)) = volumes.first().and_then(|volume| volume.local.claim.split_once('/')) else {
        bail!("the volume was deleted")
    };
    let objects = workload::read(client, namespace)?;
    let mut users = workload::users_among(&objects);
    users.retain(|user| user.claims().iter().any(|claim| volumes.iter().any(|volume| volume.local.claim == *claim)));
    users.iter_mut().try_for_each(|user| needs::admit(client, user))?;
    jobs::check(client, namespace, &users)?;
    for user in users.iter().filter(|user| user.node().is_some()) {
        owners::check_order(&user.present, &objects)?;
    }

    // Even so, the volume should not go to a node that takes no pods.
    if users.is_empty() {
        let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": claim}});
        let spec = json!({"containers": [], "volumes": [volume]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": namespace}, "spec": spec});
        users.push(User { label: "any pod".to_owned(), pod, present: Value::Null });
    }

    let fit = Fit::read(client, volumes.iter().map(|volume| volume.object.clone()).collect(), &users)?;
    Ok((users, fit))
}

fn check_storage(
    client: &Client,
    node: &Value,
    outlines: &[(&Volume, Outline)],
    options: Options,
) -> Result<Vec<String>> {
    let mut disks = Disks::new(client, node.name(), options);
    for (volume, outline) in outlines.iter().filter(|(volume, _)| volume.local.node != node.name()) {
        if let Some(name) = volume.object["spec"]["storageClassName"].as_str().filter(|name| !name.is_empty())
            && let Some(class) = api::get(client, "storageclasses.storage.k8s.io", "", name)?
        {
            let is_allowed = coracle_provisioner::allows(&from_value(class)?, &from_value(node)?);
            ensure!(is_allowed, "the class {name} does not allow node {}", node.name());
        }
        disks.place(volume, outline)?;
    }
    Ok(disks.warnings)
}
