//! Flags of the node, with the kubelet's names, syntax and validation.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_api_meta::{Quantity, names};
use coracle_api_types::k8s_openapi::api::core::v1::Taint;
use coracle_kubelet::{Cloud, Config as KubeletSettings, Reserved};

use crate::settings::{Declare as _, InBackup, Scope};

const TAINT_EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

/// The IDs of the flags, which conflict with `--no-node`.
pub const IDS: [&str; 13] = [
    "provider_id",
    "max_pods",
    "node_ip",
    "node_labels",
    "register_with_taints",
    "kube_reserved",
    "system_reserved",
    "cpu_manager_policy",
    "cpu_manager_policy_options",
    "reserved_cpus",
    "shutdown_grace_period",
    "shutdown_grace_period_critical_pods",
    "shutdown_grace_period_by_pod_priority",
];

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Node")]
pub struct NodeFlags {
    /// Maximum number of pods on this node; must fit into the pod CIDR [default: 110].
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    max_pods: Option<i32>,
    /// Address that the Node publishes, or one of each IP family. 0.0.0.0 or :: selects the family only [default: the
    /// address on the way to the API server, or else of the default route, for as long as it is usable].
    #[arg(long, value_name = "IP[,IP]")]
    node_ip: Option<String>,
    /// Labels to set on the Node, such as disk=ssd,topology.kubernetes.io/zone=a.
    #[arg(long, value_name = "KEY=VALUE,...", value_delimiter = ',')]
    node_labels: Vec<String>,
    /// Taints to set when the Node is first registered, such as gpu=true:NoSchedule.
    #[arg(long, value_name = "KEY=VALUE:EFFECT,...", value_delimiter = ',')]
    register_with_taints: Vec<String>,
    /// With `external`, a new Node is tainted until a cloud controller manager has initialized it, and its addresses are
    /// left to that. On the control plane it also turns off the built-in load balancer.
    #[arg(long, value_name = "NAME", value_parser = cloud_provider, scope = Scope::Cluster)]
    #[arg(in_backup = InBackup::Listed)]
    cloud_provider: Option<String>,
    /// The cloud provider's ID of this machine, for the Node's spec.providerID.
    #[arg(long, value_name = "ID")]
    provider_id: Option<String>,
    /// Resources reserved for Coracle itself, such as cpu=200m,memory=500Mi,ephemeral-storage=1Gi,pid=100.
    #[arg(long, value_name = "RESOURCE=QUANTITY,...", value_delimiter = ',')]
    kube_reserved: Vec<String>,
    /// Resources reserved for the rest of the host, in the same form.
    #[arg(long, value_name = "RESOURCE=QUANTITY,...", value_delimiter = ',')]
    system_reserved: Vec<String>,
    #[command(flatten)]
    policies: crate::flags::node_policy::NodePolicyFlags,
}

impl NodeFlags {
    /// Parses the flags into `settings`. Returns `--max-pods`, if it was given.
    pub fn apply(&self, settings: &mut KubeletSettings) -> Result<Option<u32>> {
        add_reserved(&self.kube_reserved, &mut settings.reserved).context("--kube-reserved")?;
        add_reserved(&self.system_reserved, &mut settings.reserved).context("--system-reserved")?;
        settings.node_ips = node_ips(self.node_ip.as_deref().unwrap_or_default()).context("--node-ip")?;
        settings.cloud = Cloud {
            is_external: self.cloud_provider.as_deref() == Some("external"),
            provider_id: self.provider_id.clone().filter(|id| !id.is_empty()),
            provided_ips: settings.node_ips.iter().copied().filter(|ip| !ip.is_unspecified()).collect(),
        };
        settings.cpu_policy = self.policies.cpu_policy(&mut settings.reserved)?;
        settings.shutdown_periods = self.policies.shutdown_periods()?;
        settings.labels = labels(&self.node_labels).context("--node-labels")?;
        settings.taints = taints(&self.register_with_taints).context("--register-with-taints")?;

        let requested_pods = self.max_pods.map(max_pods).transpose()?;
        settings.pods_max = requested_pods.unwrap_or(settings.pods_max);
        Ok(requested_pods)
    }
}

fn cloud_provider(name: &str) -> Result<String, &'static str> {
    let is_known = matches!(name, "" | "external");
    is_known.then(|| name.to_owned()).ok_or("must be `external`, with that cloud's own controller manager")
}

fn max_pods(count: i32) -> Result<u32> {
    u32::try_from(count).ok().with_context(|| format!("--max-pods {count}: must not be a negative number"))
}

/// Source: `component-helpers/node/util` `ParseNodeIPArgument`, kubelet `validateNodeIP`.
fn node_ips(text: &str) -> Result<Vec<IpAddr>> {
    let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
    let parsed = items.map(|item| item.parse::<IpAddr>().ok().with_context(|| format!("could not parse {item:?}")));
    let ips: Vec<IpAddr> = parsed.map(|ip| Ok(ip?.to_canonical())).collect::<Result<_>>()?;
    match ips.as_slice() {
        [] | [_] => {}
        [first, second] if first.is_ipv4() != second.is_ipv4() => {
            ensure!(
                !first.is_unspecified() && !second.is_unspecified(),
                "dual-stack node IP cannot include '0.0.0.0' or '::'"
            );
        }
        _ => bail!("must contain either a single IP or a dual-stack pair of IPs"),
    }
    for ip in ips.iter().filter(|ip| !ip.is_unspecified()) {
        ensure!(coracle_instance::is_global_unicast(ip), "{ip} can't be a loopback, multicast or link-local address");
    }
    Ok(ips)
}

/// Parses `--node-external-ip`.
pub fn external_ips(text: &str, cloud: &Cloud) -> Result<Vec<IpAddr>> {
    let ips = node_ips(text)?;
    ensure!(!ips.iter().any(IpAddr::is_unspecified), "must not be 0.0.0.0 or ::");
    ensure!(ips.is_empty() || !cloud.is_external, "with --cloud-provider external, the provider sets the addresses");
    Ok(ips)
}

/// Parses `key=value` items; a later value wins. Source: `component-base/cli/flag` `MapStringString`.
pub fn pairs(items: &[String]) -> Result<BTreeMap<String, String>> {
    let pair = |item: &String| {
        let (key, value) =
            item.split_once('=').with_context(|| format!("malformed pair {item:?}, expect string=string"))?;
        Ok((key.trim().to_owned(), value.trim().to_owned()))
    };
    items.iter().filter(|item| !item.is_empty()).map(pair).collect()
}

fn validate_key_and_value(key: &str, value: &str) -> Result<()> {
    if let Some(reason) = names::is_qualified_name(key).first() {
        bail!("invalid key {key:?}: {reason}");
    }
    if let Some(reason) = names::is_label_value(value).first() {
        bail!("invalid value {value:?}: {reason}");
    }
    Ok(())
}

/// Source: `ValidateKubeletFlags`.
fn labels(items: &[String]) -> Result<BTreeMap<String, String>> {
    let labels = pairs(items)?;
    for (key, value) in &labels {
        validate_key_and_value(key, value)?;
        ensure!(
            !coracle_api_access::admission::is_restricted_node_label(key),
            "unknown 'kubernetes.io' or 'k8s.io' label {key:?}: a kubelet may only set its well-known labels and those under kubelet.kubernetes.io and node.kubernetes.io; use `kubectl label` for others"
        );
    }
    Ok(labels)
}

/// Source: `pkg/util/taints` `ParseTaints`.
fn taints(items: &[String]) -> Result<Vec<Taint>> {
    let mut taints: Vec<Taint> = Vec::new();
    for item in items.iter().filter(|item| !item.is_empty()) {
        let (pair, effect) =
            item.split_once(':').with_context(|| format!("invalid taint spec {item:?}, expect KEY[=VALUE]:EFFECT"))?;
        ensure!(
            TAINT_EFFECTS.contains(&effect),
            "invalid taint effect {effect:?}, expect one of {}",
            TAINT_EFFECTS.join(", ")
        );
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        validate_key_and_value(key, value)?;
        let is_duplicate = taints.iter().any(|taint| taint.key == key && taint.effect == effect);
        ensure!(!is_duplicate, "duplicated taints with the same key and effect: {item}");
        let value = Some(value.to_owned()).filter(|value| !value.is_empty());
        taints.push(Taint { key: key.to_owned(), value, effect: effect.to_owned(), ..Taint::default() });
    }
    Ok(taints)
}

/// Source: `cmd/kubelet/app` `parseResourceList`.
fn add_reserved(items: &[String], reserved: &mut Reserved) -> Result<()> {
    for (name, text) in pairs(items)? {
        let total = match name.as_str() {
            "cpu" => &mut reserved.cpu_millis,
            "memory" => &mut reserved.memory,
            "ephemeral-storage" => &mut reserved.ephemeral_storage,
            "pid" => &mut reserved.pids,
            _ => bail!("cannot reserve {name:?} resource: only cpu, memory, ephemeral-storage and pid"),
        };
        let quantity = match Quantity::parse(&text) {
            Ok(quantity) => quantity,
            Err(error) => bail!("failed to parse quantity {text:?} for {name:?} resource: {error}"),
        };
        ensure!(!quantity.is_negative(), "resource quantity for {name:?} cannot be negative: {text}");
        let amount = if name == "cpu" { quantity.milli_value() } else { quantity.value() };
        *total = total.saturating_add(amount.unsigned_abs());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[arg(long, conflicts_with_all = IDS)]
        no_node: bool,
        #[command(flatten)]
        node: NodeFlags,
    }

    fn parse(arguments: &str) -> Result<KubeletSettings> {
        let mut settings = KubeletSettings::default();
        Command::try_parse_from(["up"].into_iter().chain(arguments.split(' ')))?.node.apply(&mut settings)?;
        Ok(settings)
    }

    #[test]
    fn parses_upstream_syntax() {
        let options = parse(
            "--max-pods=253 --node-ip=10.0.0.1,fd00::1 --node-labels=a=1,node.kubernetes.io/b= --node-labels=a=2 \
             --register-with-taints=a=b:NoSchedule,a:NoExecute --kube-reserved=cpu=100m,memory=1Mi --system-reserved=cpu=1,pid=1k",
        )
        .expect("valid flags");
        assert_eq!((options.pods_max, options.node_ips.len(), options.labels["a"].as_str()), (253, 2, "2"));
        assert_eq!(options.taints.iter().map(|taint| taint.value.as_deref()).collect::<Vec<_>>(), [Some("b"), None]);
        assert_eq!(options.reserved, Reserved { cpu_millis: 1100, memory: 1 << 20, ephemeral_storage: 0, pids: 1000 });
    }

    #[test]
    fn rejects_invalid_values() {
        for (arguments, message) in [
            ("--max-pods=-1", "must not be a negative number"),
            ("--node-ip=host", "could not parse"),
            ("--node-ip=127.0.0.1", "loopback"),
            ("--node-ip=10.0.0.1,10.0.0.2", "dual-stack pair"),
            ("--node-ip=10.0.0.1,::", "cannot include"),
            ("--node-labels=a", "malformed pair"),
            ("--node-labels=a=b/c", "invalid value"),
            ("--node-labels=node-role.kubernetes.io/worker=", "unknown 'kubernetes.io'"),
            ("--register-with-taints=a=b", "invalid taint spec"),
            ("--register-with-taints=a:Never", "invalid taint effect"),
            ("--register-with-taints=a:NoExecute,a=b:NoExecute", "duplicated taints"),
            ("--kube-reserved=gpu=1", "cannot reserve"),
            ("--system-reserved=cpu=-1", "cannot be negative"),
            ("--system-reserved=memory=lots", "failed to parse quantity"),
            ("--cpu-manager-policy=static", "needs --reserved-cpus"),
            ("--reserved-cpus=3-1", "neither a CPU number nor a range"),
            ("--cpu-manager-policy-options=full-pcpus-only=true", "needs --cpu-manager-policy=static"),
            (
                "--cpu-manager-policy=static --reserved-cpus=0 --cpu-manager-policy-options=align-by-socket=true",
                "not supported",
            ),
            ("--shutdown-grace-period-critical-pods=1s", "must not exceed"),
            ("--shutdown-grace-period-by-pod-priority=high=1", "expected PRIORITY=SECONDS"),
            ("--shutdown-grace-period=1s --shutdown-grace-period-by-pod-priority=0=1", "exclude each other"),
            ("--no-node --max-pods=1", "cannot be used with"),
        ] {
            let error = format!("{:#}", parse(arguments).expect_err(arguments));
            assert!(error.contains(message), "{arguments}: {error}");
        }
    }

    #[test]
    fn an_external_address_is_one_that_other_machines_can_have() {
        let count = |text, is_external| {
            external_ips(text, &Cloud { is_external, ..Cloud::default() }).ok().map(|ips| ips.len())
        };
        assert_eq!([count("", true), count("198.51.100.1,2001:db8::1", false)], [Some(0), Some(2)]);
        for text in ["0.0.0.0", "127.0.0.1", "host", "198.51.100.1,198.51.100.2"] {
            assert_eq!(count(text, false), None, "{text}");
        }
        assert_eq!(count("198.51.100.1", true), None);
    }
}
