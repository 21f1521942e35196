//! The keys of each format.

use crate::Type;

const FOR_OTHER_TOOLS: &str = "it holds the data of other tools";
const FOR_NOTIFY: &str = "only SCMP_ACT_NOTIFY uses it, and the built-in runtime refuses that action";

/// A seccomp profile in Docker's format, which extends that of OCI.
pub const SECCOMP: Type = Type {
    nested: &[("archMap", &ARCHITECTURE), ("syscalls", &SYSCALL)],
    harmless: &[("listenerPath", FOR_NOTIFY), ("listenerMetadata", FOR_NOTIFY)],
    ..plain(&["oci.LinuxSeccomp", "docker.Seccomp"], "defaultAction defaultErrnoRet architectures flags")
};
const ARCHITECTURE: Type = plain(&["docker.Architecture"], "architecture subArchitectures");
const SYSCALL: Type = Type {
    nested: &[("args", &ARGUMENT), ("includes", &FILTER), ("excludes", &FILTER)],
    harmless: &[("comment", "it is for people")],
    ..plain(&["oci.LinuxSyscall", "docker.Syscall"], "name names action errnoRet")
};
const ARGUMENT: Type = plain(&["oci.LinuxSeccompArg"], "index value valueTwo op");
const FILTER: Type = plain(&["docker.Filter"], "caps arches minKernel");

/// A spec of the Container Device Interface. The runtime refuses `intelRdt` and `netDevices` for the device that has them.
pub const CDI: Type = Type {
    nested: &[("devices", &DEVICE), ("containerEdits", &EDITS)],
    harmless: &[("cdiVersion", "later versions only add keys"), ("annotations", FOR_OTHER_TOOLS)],
    ..plain(&["cdi.Spec"], "kind")
};
const DEVICE: Type = Type {
    nested: &[("containerEdits", &EDITS)],
    harmless: &[("annotations", FOR_OTHER_TOOLS)],
    ..plain(&["cdi.Device"], "name")
};
const EDITS: Type = Type {
    nested: &[
        ("deviceNodes", &DEVICE_NODE),
        ("deviceCgroupRules", &DEVICE_CGROUP_RULE),
        ("netDevices", &NET_DEVICE),
        ("hooks", &HOOK),
        ("mounts", &MOUNT),
        ("intelRdt", &INTEL_RDT),
    ],
    ..plain(&["cdi.ContainerEdits"], "env additionalGids")
};
const DEVICE_CGROUP_RULE: Type = plain(&["cdi.DeviceCgroupRule"], "type major minor permissions");
const NET_DEVICE: Type = plain(&["cdi.LinuxNetDevice"], "hostInterfaceName name");
const INTEL_RDT: Type = plain(&["cdi.IntelRdt"], "closID l3CacheSchema memBwSchema schemata enableMonitoring");
const DEVICE_NODE: Type = plain(&["cdi.DeviceNode"], "path hostPath type major minor fileMode permissions uid gid");
const HOOK: Type = plain(&["cdi.Hook"], "hookName path args env timeout");
const MOUNT: Type = plain(&["cdi.Mount"], "hostPath containerPath options type");

/// The settings of one host in containerd's `hosts.toml`. The top level also has `server` and `host`.
pub const HOSTS_TOML: Type =
    plain(&["containerd.hostFileConfig"], "capabilities ca client skip_verify header override_path dial_timeout");

/// A kubeconfig. Its reader refuses `auth-provider`, and outside of kubectl `exec`, for a user who depends on them.
pub const KUBECONFIG: Type = Type {
    nested: &[("clusters", &NAMED_CLUSTER), ("users", &NAMED_USER), ("contexts", &NAMED_CONTEXT)],
    harmless: &[("preferences", "it only asks for colors"), ("extensions", FOR_OTHER_TOOLS)],
    ..plain(&["kubeconfig.Config"], "kind apiVersion current-context")
};
const NAMED_CLUSTER: Type = Type { nested: &[("cluster", &CLUSTER)], ..plain(&["kubeconfig.NamedCluster"], "name") };
const NAMED_USER: Type = Type { nested: &[("user", &USER)], ..plain(&["kubeconfig.NamedAuthInfo"], "name") };
const NAMED_CONTEXT: Type = Type { nested: &[("context", &CONTEXT)], ..plain(&["kubeconfig.NamedContext"], "name") };
const CLUSTER: Type = Type {
    harmless: &[("disable-compression", "the client never asks for compression"), ("extensions", FOR_OTHER_TOOLS)],
    ..plain(
        &["kubeconfig.Cluster"],
        "server tls-server-name insecure-skip-tls-verify certificate-authority certificate-authority-data proxy-url",
    )
};
const USER: Type = Type {
    nested: &[("exec", &EXEC)],
    harmless: &[("extensions", FOR_OTHER_TOOLS)],
    ..plain(
        &["kubeconfig.AuthInfo"],
        "client-certificate client-certificate-data client-key client-key-data token tokenFile \
         as as-uid as-groups as-user-extra username password auth-provider",
    )
};
const EXEC: Type =
    plain(&["kubeconfig.ExecConfig"], "command args env apiVersion installHint provideClusterInfo interactiveMode");
const CONTEXT: Type =
    Type { harmless: &[("extensions", FOR_OTHER_TOOLS)], ..plain(&["kubeconfig.Context"], "cluster user namespace") };

/// kubectl's preferences.
pub const KUBERC: Type = Type {
    nested: &[("credentialPluginAllowlist", &ALLOWED_PLUGIN), ("defaults", &COMMAND_DEFAULTS)],
    harmless: &[("aliases", "an alias fails as an unknown command")],
    ..plain(&["kuberc.Preference"], "apiVersion kind credentialPluginPolicy")
};
const ALLOWED_PLUGIN: Type = plain(&["kuberc.AllowlistEntry"], "name command");
const COMMAND_DEFAULTS: Type =
    Type { nested: &[("options", &OPTION_DEFAULT)], ..plain(&["kuberc.CommandDefaults"], "command") };
const OPTION_DEFAULT: Type = plain(&["kuberc.CommandOptionDefault"], "name default");

// The readers of the other admission plugins refuse every key that they do not implement.

/// The file of PodNodeSelector.
pub const NODE_SELECTORS: Type = plain(&["podnodeselector.pluginConfig"], "podNodeSelectorPluginConfig");

/// The file of ImagePolicyWebhook.
pub const IMAGE_POLICY: Type =
    Type { nested: &[("imagePolicy", &IMAGE_WEBHOOK)], ..plain(&["imagepolicy.AdmissionConfig"], "") };
const IMAGE_WEBHOOK: Type =
    plain(&["imagepolicy.imagePolicyWebhookConfig"], "kubeConfigFile allowTTL denyTTL retryBackoff defaultAllow");

/// The file of EventRateLimit.
pub const EVENT_RATES: Type =
    Type { nested: &[("limits", &EVENT_RATE)], ..plain(&["eventratelimit.Configuration"], "apiVersion kind") };
const EVENT_RATE: Type = plain(&["eventratelimit.Limit"], "type qps burst cacheSize");

/// The file of PodTolerationRestriction.
pub const TOLERATIONS: Type = Type {
    nested: &[("default", &TOLERATION), ("whitelist", &TOLERATION)],
    ..plain(&["podtolerationrestriction.Configuration"], "apiVersion kind")
};
const TOLERATION: Type = plain(&["core.Toleration"], "key operator value effect tolerationSeconds");

/// A listener of a Gateway, in any version of the Gateway API.
pub const LISTENER: Type = Type {
    nested: &[("tls", &LISTENER_TLS)],
    refused: &["filters"],
    ..plain(&["gateway.Listener"], "name hostname port protocol allowedRoutes")
};
const LISTENER_TLS: Type = Type {
    nested: &[("frontendValidation", &CLIENT_VALIDATION)],
    ..plain(&["gateway.ListenerTLSConfig", "gateway-1.3.GatewayTLSConfig"], "mode certificateRefs options")
};
const CLIENT_VALIDATION: Type = plain(&["gateway.FrontendTLSValidation"], "caCertificateRefs mode");

/// The `spec.tls` of a Gateway.
pub const GATEWAY_TLS: Type =
    Type { nested: &[("backend", &BACKEND), ("frontend", &FRONTEND)], ..plain(&["gateway.GatewayTLSConfig"], "") };
const BACKEND: Type = plain(&["gateway.GatewayBackendTLS"], "clientCertificateRef");
const FRONTEND: Type = Type {
    nested: &[("default", &FRONTEND_TLS), ("perPort", &FRONTEND_PORT)],
    ..plain(&["gateway.FrontendTLSConfig"], "")
};
const FRONTEND_PORT: Type = Type { nested: &[("tls", &FRONTEND_TLS)], ..plain(&["gateway.TLSPortConfig"], "port") };
const FRONTEND_TLS: Type = Type { nested: &[("validation", &CLIENT_VALIDATION)], ..plain(&["gateway.TLSConfig"], "") };

/// The `spec` of a BackendTLSPolicy.
pub const BACKEND_TLS_POLICY: Type = Type {
    nested: &[("validation", &BACKEND_VALIDATION)],
    ..plain(&["gateway.BackendTLSPolicySpec"], "targetRefs options")
};
const BACKEND_VALIDATION: Type = Type {
    nested: &[("subjectAltNames", &ALT_NAME)],
    ..plain(&["gateway.BackendTLSPolicyValidation"], "caCertificateRefs wellKnownCACertificates hostname")
};
const ALT_NAME: Type = plain(&["gateway.SubjectAltName"], "type hostname uri");

const fn plain(upstream: &'static [&'static str], read: &'static str) -> Type {
    Type { upstream, read, nested: &[], harmless: &[], refused: &[] }
}
