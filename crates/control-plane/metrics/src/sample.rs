//! The kubelet's summary API. Source: `k8s.io/kubelet/pkg/apis/stats/v1alpha1`.

use serde::Deserialize;

/// The subset of a summary that is used.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Summary {
    /// The usage of the whole node.
    pub node: Usage,
    /// The usage of its pods.
    pub pods: Vec<Pod>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Pod {
    pub pod_ref: PodRef,
    pub containers: Vec<Usage>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodRef {
    pub uid: String,
}

/// The usage of a node or a container.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Usage {
    pub name: String,
    /// Changes when a container restarts, which resets its counters.
    pub start_time: String,
    pub cpu: Cpu,
    pub memory: Memory,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Cpu {
    /// RFC 3339.
    pub time: String,
    pub usage_core_nano_seconds: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Memory {
    pub working_set_bytes: Option<u64>,
}
