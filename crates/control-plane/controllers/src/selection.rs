//! The names of the controllers, and which of them `--controllers` selects.
//! Source: `cmd/kube-controller-manager/names`, `IsControllerEnabled`.

macro_rules! controllers {
    ($($variant:ident = $name:literal $(| $alias:literal)?;)*) => {
        /// A controller that can be turned off.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Controller {
            $(#[doc = $name] $variant,)*
        }

        impl Controller {
            /// Returns upstream's name.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            fn named(name: &str) -> Option<Self> {
                match name {
                    $($name $(| $alias)? => Some(Self::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

controllers! {
    AttachDetach = "persistentvolume-attach-detach-controller" | "attachdetach";
    AttributesClassProtection = "volumeattributesclass-protection-controller";
    Autoscaler = "horizontal-pod-autoscaler-controller" | "horizontalpodautoscaling";
    Binder = "persistentvolume-binder-controller" | "persistentvolume-binder";
    BootstrapSigner = "bootstrap-signer-controller" | "bootstrapsigner";
    ClusterRoleAggregation = "clusterrole-aggregation-controller" | "clusterrole-aggregation";
    CronJob = "cronjob-controller" | "cronjob";
    CsrApprover = "certificatesigningrequest-approving-controller" | "csrapproving";
    CsrCleaner = "certificatesigningrequest-cleaner-controller" | "csrcleaner";
    CsrSigner = "certificatesigningrequest-signing-controller" | "csrsigning";
    DaemonSet = "daemonset-controller" | "daemonset";
    Deployment = "deployment-controller" | "deployment";
    DeviceTaintEviction = "device-taint-eviction-controller";
    Disruption = "disruption-controller" | "disruption";
    Endpoints = "endpoints-controller" | "endpoint";
    EndpointSlice = "endpointslice-controller" | "endpointslice";
    EphemeralVolume = "ephemeral-volume-controller" | "ephemeral-volume";
    Expander = "persistentvolume-expander-controller" | "persistentvolume-expander";
    GarbageCollector = "garbage-collector-controller" | "garbagecollector";
    Job = "job-controller" | "job";
    LegacyTokenCleaner = "legacy-serviceaccount-token-cleaner-controller" | "legacy-service-account-token-cleaner";
    Mirroring = "endpointslice-mirroring-controller" | "endpointslicemirroring";
    Namespace = "namespace-controller" | "namespace";
    NodeIpam = "node-ipam-controller" | "nodeipam";
    NodeLifecycle = "node-lifecycle-controller" | "nodelifecycle";
    NodeTtl = "ttl-controller" | "ttl";
    PodCertificateCleaner = "podcertificaterequest-cleaner-controller";
    PodGc = "pod-garbage-collector-controller" | "podgc";
    PvcProtection = "persistentvolumeclaim-protection-controller" | "pvc-protection";
    PvProtection = "persistentvolume-protection-controller" | "pv-protection";
    ReplicaSet = "replicaset-controller" | "replicaset";
    Replication = "replicationcontroller-controller" | "replicationcontroller";
    ResourceClaim = "resourceclaim-controller" | "resource-claim-controller";
    ResourceQuota = "resourcequota-controller" | "resourcequota";
    RootCaPublisher = "root-ca-certificate-publisher-controller" | "root-ca-cert-publisher";
    ServiceAccount = "serviceaccount-controller" | "serviceaccount";
    ServiceAccountToken = "serviceaccount-token-controller" | "serviceaccount-token";
    StatefulSet = "statefulset-controller" | "statefulset";
    StorageVersionMigrator = "storage-version-migrator-controller" | "svm";
    TaintEviction = "taint-eviction-controller";
    TokenCleaner = "token-cleaner-controller" | "tokencleaner";
    TrustBundlePublisher = "kube-apiserver-serving-clustertrustbundle-publisher-controller";
    TtlAfterFinished = "ttl-after-finished-controller" | "ttl-after-finished";
}

/// Upstream's controllers whose work the API server does.
const IN_API_SERVER: &[&str] = &["service-cidr-controller", "validatingadmissionpolicy-status-controller"];
/// The names and aliases of upstream's other controllers.
const MISSING: &[&str] = &[
    "cloud-node-lifecycle",
    "cloud-node-lifecycle-controller",
    "node-route-controller",
    "podgroup-protection-controller",
    "resourcepoolstatusrequest-controller",
    "route",
    "selinux-warning-controller",
    "service",
    "service-lb-controller",
    "storage-version-gc",
    "storageversion-garbage-collector-controller",
];

/// One item of `--controllers`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Choice {
    /// `*`: all that no item names.
    All,
    /// `name`
    Enable(Controller),
    /// `-name`
    Disable(Controller),
    /// Names a controller that only upstream's manager has, with a warning unless that makes no difference.
    Other(Option<String>),
}

impl Choice {
    /// Returns `None` if upstream has no such controller either.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let name = text.strip_prefix('-').unwrap_or(text);
        let enables = name == text;
        let warning = |reason: &str| format!("--controllers={text} has no effect: {reason}");

        Some(match Controller::named(name) {
            Some(controller) if enables => Self::Enable(controller),
            Some(controller) => Self::Disable(controller),
            None if text == "*" => Self::All,
            None if text.is_empty() => Self::Other(None),
            None if MISSING.contains(&name) => {
                Self::Other(enables.then(|| warning("there is no such controller here")))
            }
            None if IN_API_SERVER.contains(&name) => {
                Self::Other((!enables).then(|| warning("the API server does its work")))
            }
            None => return None,
        })
    }
}

impl Controller {
    /// Returns how many objects it reconciles at once by default.
    #[must_use]
    pub fn default_workers(self) -> usize {
        match self {
            Self::GarbageCollector => 20,
            Self::ResourceClaim => 4,
            Self::DaemonSet | Self::StatefulSet | Self::Disruption | Self::ResourceQuota => 2,
            Self::DeviceTaintEviction | Self::EphemeralVolume | Self::ServiceAccountToken | Self::TtlAfterFinished => 1,
            _ => 5,
        }
    }

    /// The first item that names the controller decides.
    pub(crate) fn is_selected(self, choices: &[Choice]) -> bool {
        let first = choices.iter().find(|choice| [Choice::Enable(self), Choice::Disable(self)].contains(choice));
        first.map_or_else(|| choices.contains(&Choice::All), |choice| *choice == Choice::Enable(self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_as_upstream_does() {
        for (list, expected) in [
            ("*", true),
            ("", false),
            ("podgc", true),
            ("job,ttl", false),
            ("*,-job", true),
            ("-job", false),
            ("*,-pod-garbage-collector-controller", false),
            ("podgc,-podgc", true),
            ("-podgc,podgc,*", false),
        ] {
            let choices: Vec<_> = list.split(',').map(|item| Choice::parse(item).expect("known")).collect();
            assert_eq!(Controller::PodGc.is_selected(&choices), expected, "{list}");
        }
    }

    #[test]
    fn no_name_is_silently_ignored() {
        assert_eq!(["jobs", "-*", "-"].map(Choice::parse), [None, None, None]);
        let warns = |item| matches!(Choice::parse(item), Some(Choice::Other(Some(_))));
        assert_eq!(["route", "-route", "-service-cidr-controller"].map(warns), [true, false, true]);
    }
}
