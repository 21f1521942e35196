//! Declares each kind of problem.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Problem;

/// What a problem means for the verdict on the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Severity {
    /// New pods cannot be made, placed, started or connected, or acknowledged data is at risk.
    Error,
    /// Any other failure or risk.
    Warning,
    /// Something was not checked. A severity of a later release is read as this too.
    #[serde(other)]
    Unknown,
}

/// The half of a process that serves a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// Served by the kubelet.
    Node,
    /// Served by the API server.
    ControlPlane,
}

struct Declaration {
    name: &'static str,
    /// Empty if a reader finds the problem.
    parts: &'static [Part],
    severity: Severity,
    /// Empty where a remedy would only guess.
    remedy: &'static str,
}

macro_rules! codes {
    ($($(#[$doc:meta])+ $name:ident [$($part:ident),*] $severity:ident $remedy:literal,)+) => {
        /// A kind of problem. Scripts and alerts use the names, so a name never changes.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Code {
            $($(#[$doc])+ $name,)+
        }

        impl Code {
            /// Every code.
            pub const ALL: &[Self] = &[$(Self::$name,)+];

            fn declaration(self) -> Declaration {
                match self {
                    $(Self::$name => Declaration {
                        name: stringify!($name),
                        parts: &[$(Part::$part),*],
                        severity: Severity::$severity,
                        remedy: $remedy,
                    },)+
                }
            }
        }
    };
}

codes! {
    /// A loop or a helper process makes no progress.
    LoopStuck [Node, ControlPlane] Error
        "Coracle replaces a DNS server or an Ingress proxy that hangs for 30 s; otherwise restart Coracle there",

    /// The log keeps repeating a warning that is not about one object.
    WorkFailing [Node, ControlPlane] Warning "",

    /// A query from a pod gets no address.
    DnsFailing [Node] Error "",
    /// The name servers to which cluster DNS forwards fail, or there are none.
    DnsUpstreamFailing [Node] Warning "",
    /// The node cannot write to one of its directories. As a warning: garbage collection cannot free enough space.
    DiskFailing [Node] Error "",
    /// The next start would fail, as when a key is gone. As a warning: the directory of a volume in use is gone.
    DataAtRisk [Node] Error "put the file back before Coracle stops",
    /// The node's own Ingress proxy does not respond.
    IngressFailing [Node] Error "",
    /// The Ingress proxy cannot listen on the port that is the subject.
    IngressPortUnavailable [Node] Error "stop the program that has the port",
    /// The host's firewall drops or redirects connections to the port that is the subject.
    IngressPortBlocked [Node] Warning "open the port in the node's firewall",
    /// A pod gets no sandbox, and neither does a plain pod of the node itself.
    SandboxesFailing [Node] Error "repair what the error names; the node retries by itself",
    /// A pod does not start, and neither does a plain pod of the node itself. Or pods can start no more processes.
    PodsFailing [Node] Error "repair what the error names; the node retries by itself",
    /// A new pod cannot be reached from its own node, or from another pod there. As a warning: it cannot reach the API, or
    /// the host's network.
    PodTrafficFailing [Node] Error "",
    /// The pods of another node cannot be reached.
    PodNetworkDown [Node] Error "",
    /// The network between nodes has a fault that need not stop any traffic.
    PodNetworkDegraded [Node] Warning "",
    /// The host has lost its default route, or another program's route or limit is in the way of pods.
    HostNetworkDegraded [Node] Warning "",
    /// The kernel does not have the present rules of Services.
    ServiceRulesFailing [Node] Error "",
    /// The kernel does not have the present rules of NetworkPolicies.
    PolicyRulesFailing [Node] Error "",

    /// The API server cannot write to its store.
    StoreFailing [ControlPlane] Error "repair the disk, the etcd or the KMS plugin that the error names",
    /// A built-in object, a Node or a Lease cannot be written.
    WriteRefused [ControlPlane] Warning "repair that webhook or policy, or exempt Coracle's own writes from it",
    /// The calls to a webhook or an OIDC issuer fail. As a warning: new pods do not depend on them.
    WebhookDown [ControlPlane] Error "repair the webhook's server, or delete its configuration",
    /// An aggregated API is unavailable, which also stops the deletion of namespaces.
    ApiServiceDown [ControlPlane] Warning "repair the server of the APIService, or delete the APIService",
    /// No cluster IP is left for a new Service. As a warning: only in the second IP family.
    ServiceRangeFull [ControlPlane] Error "delete Services, or add a range with a ServiceCIDR",
    /// A manifest of `--apply` is not applied.
    ManifestNotApplied [ControlPlane] Warning "correct the file, which is applied again when it changes",
    /// A configuration file has changed, and is invalid.
    ConfigRejected [ControlPlane] Warning "correct the file, or the next start fails",
    /// Configuration has no effect.
    ConfigIgnored [ControlPlane] Warning "correct or remove that configuration",
    /// The latest automatic or manual backup has failed, or a restore has turned automatic backups off.
    BackupFailing [ControlPlane] Warning "repair what the error names",

    /// A Node is not Ready. As a warning: it is cordoned too.
    NodeNotReady [] Error "",
    /// The kubelet of a Ready node does not respond.
    NodeUnreachable [] Error "",
    /// A Node has a condition that keeps new pods away, such as MemoryPressure.
    NodePressure [] Warning "",
    /// A plain pod fits on no Node.
    NoSchedulableNode [] Error "",
    /// An admission policy has an error for a plain pod or PVC, as when its parameters are gone.
    PolicyBroken [] Error "correct the policy or its parameters, or delete its binding",
    /// Admission has another error for a plain pod or PVC.
    AdmissionFailing [] Error "repair what the error names",
    /// A PVC that names no StorageClass gets no volume.
    DefaultStorageFailing [] Warning "",
    /// An API server does not respond, or is not ready.
    ApiServerDown [] Error "",
    /// The Lease of a component has no holder that renews it.
    NoLeader [] Error "",
    /// The API servers serve different versions of Kubernetes.
    VersionsDiffer [] Warning "upgrade Coracle on the control planes with the lower version",
    /// The control planes differ in a setting that they must share.
    SettingsDiffer [] Warning "start all control planes with the same value",
    /// A member of etcd is down or has an alarm, or etcd has no quorum.
    EtcdFailing [] Error "repair etcd before you stop another control plane",
    /// etcd would not survive another failure, or its members differ in version.
    EtcdAtRisk [] Warning "keep three members of one version running",
    /// A certificate has expired, or two machines disagree on that. As a warning: its file is damaged.
    CertificateExpired [] Error "if the clock is right, restart Coracle, which issues its certificates again",
    /// A restore has changed the reclaim policy of PVs, whose data then outlives their PVCs.
    VolumesRetained [] Warning "check the applications, and then run `coracle unretain`",
    /// A restore has begun to replace a namespace, and has not finished.
    RestoreUnfinished [] Warning "unless that restore still runs, repeat it, or run the command that it printed for the way back",
    /// A check could not be made.
    NotChecked [] Unknown "run the command as root on a control plane",
}

impl Code {
    /// Returns the name that scripts see.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.declaration().name
    }

    /// Returns a problem with the usual severity and remedy of this code.
    pub fn because(self, cause: impl Into<String>) -> Problem {
        let Declaration { name, severity, remedy, .. } = self.declaration();
        let problem = Problem {
            code: name.to_owned(),
            severity,
            node: String::new(),
            subject: String::new(),
            cause: cause.into(),
            remedy: remedy.to_owned(),
        };
        problem.printable()
    }

    /// Returns the codes that one half of a process serves.
    pub fn of(part: Part) -> impl Iterator<Item = Self> {
        Self::ALL.iter().copied().filter(move |code| code.declaration().parts.contains(&part))
    }

    /// How long a problem must last before it shows. These are retried, and one failure is no outage.
    pub(crate) fn delay(self) -> Duration {
        match self {
            Self::SandboxesFailing | Self::DnsUpstreamFailing => Duration::from_secs(20),
            Self::PodNetworkDown | Self::PodNetworkDegraded | Self::ServiceRulesFailing | Self::PolicyRulesFailing => {
                Duration::from_secs(10)
            }
            _ => Duration::ZERO,
        }
    }

    /// How many problems are listed. The sandboxes of all pods tend to fail alike.
    pub(crate) fn listed_max(self) -> usize {
        match self {
            Self::SandboxesFailing => 1,
            Self::WorkFailing => 16,
            _ => 48,
        }
    }
}
