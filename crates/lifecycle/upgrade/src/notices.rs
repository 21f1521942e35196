//! Tells which entries of the changelog's "What you must do" concern a cluster.
//!
//! These changes may be what the administrator wants, so a notice stops no upgrade. [`crate::offered`] has the checks that do.
//! Each release replaces the notices of the one before.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use coracle_api_meta::{Gvr, Value};
use coracle_client::{Client, DynamicApi, ListParams};
use coracle_well_known::release::precedence;

use crate::Plan;
use crate::offered::shortened;

/// The release that has made the changes.
const RELEASE: &str = "0.9.0";
const NAMES_SHOWN_MAX: usize = 10;

/// What the new release changes in the network of this machine.
#[derive(Debug, Default)]
pub struct Network {
    /// The host's links that the forwarding policy will separate.
    pub separated_links: Vec<String>,
    /// Whether other machines will no longer reach the addresses of pods and Services.
    pub becomes_closed: bool,
}

/// Returns whether a node of the plan runs a release from before the changes.
#[must_use]
pub fn apply_to(plan: &Plan) -> bool {
    plan.steps.iter().any(|step| is_older(&step.running))
}

fn is_older(running: &str) -> bool {
    running.split_whitespace().next().and_then(precedence).is_some_and(|release| Some(release) < precedence(RELEASE))
}

/// Returns a paragraph for each change that concerns the cluster.
pub async fn find(client: &Client, network: Network) -> Result<Vec<String>> {
    let mut bindings = Vec::new();
    for plural in ["clusterrolebindings", "rolebindings"] {
        let api = DynamicApi::all(client, &Gvr::new("rbac.authorization.k8s.io", "v1", plural));
        bindings.extend(api.list(&ListParams::default()).await.with_context(|| format!("list {plural}"))?);
    }
    Ok(notices(network, &bindings))
}

fn notices(network: Network, bindings: &[Value]) -> Vec<String> {
    let mut notices = Vec::new();
    if network.separated_links.len() > 1 {
        notices.push(format!(
            "This machine will stop routing between its links: {}. To keep routing for a link, run \
             `iptables -I FORWARD -i LINK -j ACCEPT`, and the same with -o and with ip6tables.",
            shortened(network.separated_links, NAMES_SHOWN_MAX)
        ));
    }
    if network.becomes_closed {
        notices.push(
            "Other machines will no longer reach this cluster's pod addresses and cluster IPs. If one has a route to \
             them, use a node port instead."
                .to_owned(),
        );
    }

    let people = people_with_limited_rights(bindings);
    if !people.is_empty() {
        notices.push(format!(
            "`history` and `undo` will need the right to get RESOURCE/history. Grant it to those of these who use the \
             commands: {}.",
            shortened(people, NAMES_SHOWN_MAX)
        ));
    }
    notices
}

/// Returns the users and groups that have a role, and are neither the cluster's own nor its administrators.
fn people_with_limited_rights(bindings: &[Value]) -> Vec<String> {
    let is_of_admins =
        |binding: &&Value| binding["metadata"]["namespace"].is_null() && binding["roleRef"]["name"] == "cluster-admin";
    let admins = BTreeSet::from_iter(bindings.iter().filter(is_of_admins).flat_map(people_of));
    let is_of_component = |binding: &&Value| binding["roleRef"]["name"].as_str().is_some_and(is_reserved);
    let others = bindings.iter().filter(|binding| !is_of_component(binding));
    BTreeSet::from_iter(others.flat_map(people_of)).difference(&admins).cloned().collect()
}

fn people_of(binding: &Value) -> impl Iterator<Item = String> {
    binding["subjects"].as_array().into_iter().flatten().filter_map(|subject| {
        let (kind, name) = subject["kind"].as_str().zip(subject["name"].as_str())?;
        (kind != "ServiceAccount" && !is_reserved(name)).then(|| format!("{kind} {name}"))
    })
}

fn is_reserved(name: &str) -> bool {
    name.starts_with("system:")
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn only_a_known_older_release_gets_notices() {
        assert_eq!(["0.8.0 (12ab34cd)", "0.9.0 (12ab34cd)", "0.10.0", ""].map(is_older), [true, false, false, false]);
    }

    #[test]
    fn the_forwarding_policy_concerns_a_host_with_two_links() {
        let notices = |links: &[&str]| {
            let separated_links = links.iter().map(|&link| link.to_owned()).collect();
            notices(Network { separated_links, becomes_closed: false }, &[])
        };
        assert!(notices(&["eth0"]).is_empty());
        assert!(notices(&["eth0", "wg0"])[0].contains("its links: eth0; wg0."));
    }

    #[test]
    fn the_history_concerns_people_who_do_not_administer_the_whole_cluster() {
        let binding = |namespace: Option<&str>, role: &str, kind: &str, name: &str| {
            let subjects = json!([{"kind": kind, "name": name}]);
            json!({"metadata": {"namespace": namespace}, "roleRef": {"name": role}, "subjects": subjects})
        };
        let bindings = [
            binding(None, "cluster-admin", "Group", "ops"),
            binding(Some("shop"), "view", "Group", "ops"),
            binding(Some("shop"), "cluster-admin", "User", "owner"),
            binding(None, "view", "Group", "dev"),
            binding(None, "view", "Group", "system:nodes"),
            binding(None, "view", "ServiceAccount", "operator"),
            binding(None, "system:kubelet-api-admin", "User", "kube-apiserver-kubelet-client"),
            json!({"roleRef": {"name": "edit"}}),
        ];
        assert_eq!(people_with_limited_rights(&bindings), ["Group dev", "User owner"]);
    }
}
