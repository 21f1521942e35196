//! Fills a cluster with what production clusters have: a webhook in a pod that fails closed, an admission policy, a quota
//! in the namespace `shop`, and a manager that applies and prunes.
//!
//! Each function takes a machine on which `kubectl` reaches the cluster, because a restore may move the cluster.

use std::cell::RefCell;
use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_json::json;
use coracle_pki::{Authority, LeafParams};
use coracle_testkit::{Machine, try_wait_for};
use jiff::{SignedDuration, Timestamp};

use crate::cluster::host::{IMAGE, TIMEOUT};

const CERTIFICATE_LIFETIME: SignedDuration = SignedDuration::from_hours(24);

pub struct FullCluster {
    /// The objects of the last [`Self::sync`], as arguments of kubectl.
    inventory: RefCell<BTreeSet<String>>,
}

impl FullCluster {
    /// Returns once everything is enforced. The webhook runs on `node`, which must have [`IMAGE`].
    pub fn install(machine: &Machine, node: &str) -> Result<Self> {
        let (authority, ca) = Authority::create("policy", Timestamp::now(), CERTIFICATE_LIFETIME)?;
        let leaf = LeafParams {
            common_name: "webhook",
            organizations: &[],
            alt_names: &["webhook.policy.svc".to_owned()],
            client: false,
            server: true,
            valid_for: CERTIFICATE_LIFETIME,
        };
        let issued = authority.issue(&leaf, Timestamp::now())?;
        let files = json!({"webhook.py": include_str!("webhook.py"), "tls.pem": issued.cert_pem + &issued.key_pem});

        let engine = include_str!("engine.yaml").replace("$NODE", node).replace("$IMAGE", IMAGE);
        apply(machine, "installer", &engine.replace("$FILES", &files.to_string()))?;
        machine.sh("kubectl -n policy rollout status deployment/webhook --timeout=180s")?;
        apply(machine, "installer", &include_str!("admission.yaml").replace("$CA", &STANDARD.encode(ca.cert_pem)))?;

        let full = Self { inventory: RefCell::default() };
        full.wait_enforced(machine)?;
        Ok(full)
    }

    /// Waits until the webhook, the policy and the quota each refuse what they should.
    pub fn wait_enforced(&self, machine: &Machine) -> Result<()> {
        wait_refused(machine, "webhook", "refused by the webhook")?;
        wait_refused(machine, "policy", "refused by the policy")?;
        wait_refused(machine, "quota", "exceeded quota")
    }

    /// Applies the manifests as the field manager `gitops`, and deletes the objects that only the previous call had.
    pub fn sync(&self, machine: &Machine, manifests: &str) -> Result<()> {
        let applied = apply(machine, "gitops", manifests)?;
        for pruned in self.inventory.replace(applied.clone()).difference(&applied) {
            machine.sh(&format!("kubectl delete --ignore-not-found --wait=false {pruned}"))?;
        }
        Ok(())
    }

    /// Has admission refuse every write, those of statuses and Leases too.
    pub fn refuse_all(&self, machine: &Machine) -> Result<()> {
        apply(machine, "installer", include_str!("closed.yaml"))?;
        wait_refused(machine, "closed", "closed.policy.test")
    }

    /// Ends [`Self::refuse_all`].
    pub fn admit_again(&self, machine: &Machine) -> Result<()> {
        machine.sh("kubectl delete validatingwebhookconfiguration closed")?;
        self.wait_enforced(machine)
    }
}

/// Repeats a server-side apply until it succeeds, as a GitOps controller does. Returns the objects.
fn apply(machine: &Machine, manager: &str, manifests: &str) -> Result<BTreeSet<String>> {
    std::fs::write(machine.dir().join("manifests.yaml"), manifests)?;
    let script = format!(
        "kubectl apply --server-side --force-conflicts --validate=false --field-manager={manager} -f manifests.yaml -o json"
    );
    let output = try_wait_for("the manifests to be applied", TIMEOUT, || machine.sh(&script))?;

    let output: coracle_json::Value = coracle_json::from_str(&output)?;
    let objects = output["items"].as_array().map_or(std::slice::from_ref(&output), Vec::as_slice);
    let arguments = objects.iter().map(|object| {
        let namespace = object["metadata"]["namespace"].as_str().unwrap_or("default");
        format!("-n {namespace} {} {}", object["kind"], object["metadata"]["name"])
    });
    Ok(arguments.collect())
}

/// The Service exceeds the quota, which admission checks last.
fn wait_refused(machine: &Machine, label: &str, message: &str) -> Result<()> {
    let service = json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "probe", "labels": {"refused-by": label}},
        "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}});
    let script = format!(
        "echo '{service}' | kubectl create --raw '/api/v1/namespaces/shop/services?dryRun=All' -f - 2>&1 || true"
    );

    try_wait_for(message, TIMEOUT, || {
        let output = machine.sh(&script)?;
        ensure!(output.contains(message), "{output}");
        Ok(())
    })
}
