//! The pods of the scheduler's benchmark.

use clap::ValueEnum;
use coracle_json::{Value, json};

pub(crate) const ZONE: &str = "topology.kubernetes.io/zone";
const HOSTNAME: &str = "kubernetes.io/hostname";
/// Victims and preemptors conflict on this host port, whatever the size of the node.
const CONTESTED_PORT: u16 = 31_999;

/// A kind of pods to schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// Pods with resource requests only.
    Plain,
    /// Required spreading over zones.
    Spread,
    /// Required affinity to each other by zone.
    Affinity,
    /// Preferred affinity to each other by zone.
    PreferredAffinity,
    /// Required anti-affinity by host. Needs a node for each pod.
    AntiAffinity,
    /// Preferred anti-affinity by host.
    PreferredAntiAffinity,
    /// Required anti-affinity by host, with a namespace selector.
    NamespaceSelector,
    /// Each pod has a bound PVC.
    Volumes,
    /// Each pod preempts one of the benchmark's own. A tenth as many pods.
    Preemption,
    /// Plain pods behind as many that fit nowhere.
    Backlog,
    /// Plain pods while others are created and deleted.
    Churn,
}

impl Workload {
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// Adds the workload's constraints to the spec of the pod `name`. `group` selects its peers, and `host` is the
    /// node that it has to preempt on.
    pub fn constrain(self, spec: &mut Value, name: &str, group: &str, host: &str) {
        let selector = json!({"matchLabels": {"group": group}});
        let term = |key: &str| json!({"topologyKey": key, "labelSelector": &selector});
        let required = |term: Value| json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]});
        let preferred = |term: Value| json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "podAffinityTerm": term}]});
        match self {
            Self::Plain | Self::Backlog | Self::Churn => {}
            Self::Spread => {
                spec["topologySpreadConstraints"] = json!([{"maxSkew": 1, "topologyKey": ZONE, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": &selector}]);
            }
            Self::Affinity => spec["affinity"] = json!({"podAffinity": required(term(ZONE))}),
            Self::PreferredAffinity => spec["affinity"] = json!({"podAffinity": preferred(term(ZONE))}),
            Self::AntiAffinity => spec["affinity"] = json!({"podAntiAffinity": required(term(HOSTNAME))}),
            Self::PreferredAntiAffinity => spec["affinity"] = json!({"podAntiAffinity": preferred(term(HOSTNAME))}),
            Self::NamespaceSelector => {
                let mut term = term(HOSTNAME);
                term["namespaceSelector"] =
                    json!({"matchExpressions": [{"key": "kubernetes.io/metadata.name", "operator": "Exists"}]});
                spec["affinity"] = json!({"podAntiAffinity": required(term)});
            }
            Self::Volumes => spec["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": name}}]),
            Self::Preemption => {
                spec["nodeSelector"] = json!({HOSTNAME: host});
                spec["containers"][0]["ports"] = json!([{"containerPort": CONTESTED_PORT, "hostPort": CONTESTED_PORT}]);
            }
        }
    }
}

/// Returns a PV and a PVC that are bound to each other.
pub fn bound_volume(name: &str, namespace: &str, labels: &Value) -> [Value; 2] {
    let modes = json!(["ReadWriteOnce"]);
    let size = json!({"storage": "1Gi"});
    let volume = json!({"capacity": &size, "accessModes": &modes, "claimRef": {"namespace": namespace, "name": name},
        "csi": {"driver": "bench.coracle.local", "volumeHandle": name}});
    let claim =
        json!({"accessModes": &modes, "resources": {"requests": &size}, "storageClassName": "", "volumeName": name});
    [volume, claim].map(|spec| json!({"metadata": {"name": name, "labels": labels}, "spec": spec}))
}
