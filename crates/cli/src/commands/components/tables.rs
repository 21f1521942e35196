//! The upstream flags that each component does not implement, and the fields of its configuration file.
//! Source: `--help` of the components of 1.36, and `k8s.io/{kubelet,kube-proxy,kube-scheduler}/config`.

use super::compat::{Compat, Unsupported};
use super::config_file::ConfigFile;

type Names = &'static [&'static str];

const fn warn(flags: Names, accepted: Names, reason: &'static str) -> Unsupported {
    Unsupported { flags, accepted, is_fatal: false, reason }
}

const fn reject(flags: Names, accepted: Names, reason: &'static str) -> Unsupported {
    Unsupported { flags, accepted, is_fatal: true, reason }
}

const CLIENT: &[Unsupported] = &[
    warn(&["kube-api-qps", "kube-api-burst"], &["0"], "only the API server limits the request rate"),
    warn(&["kube-api-content-type"], &["application/json"], "requests are in JSON"),
    warn(&["profiling", "contention-profiling"], &["false"], "profiles are not served"),
    warn(
        &[
            "log-flush-frequency",
            "vmodule",
            "log-json-info-buffer-size",
            "log-json-split-stream",
            "log-text-info-buffer-size",
            "log-text-split-stream",
        ],
        &[],
        "use --log",
    ),
    warn(
        &["allow-metric-labels", "allow-metric-labels-manifest", "disabled-metrics", "show-hidden-metrics-for-version"],
        &[],
        "the set of metrics is fixed",
    ),
    warn(&["logging-format"], &["text"], "logs are text"),
];

const LEADER: &[Unsupported] = &[
    warn(
        &[
            "requestheader-client-ca-file",
            "requestheader-allowed-names",
            "requestheader-username-headers",
            "requestheader-group-headers",
            "requestheader-extra-headers-prefix",
            "requestheader-uid-headers",
            "authentication-tolerate-lookup-failure",
        ],
        &[],
        "this port accepts tokens and the certificates of --client-ca-file",
    ),
    warn(&["cert-dir"], &[], "a self-signed certificate is kept in memory"),
    warn(&["tls-cipher-suites", "tls-min-version"], &["VersionTLS12"], "TLS 1.2 and 1.3 are served, with AEAD ciphers"),
    warn(
        &[
            "authentication-token-webhook-cache-ttl",
            "authorization-webhook-cache-authorized-ttl",
            "authorization-webhook-cache-unauthorized-ttl",
            "disable-http2-serving",
            "http2-max-streams-per-connection",
            "permit-address-sharing",
            "permit-port-sharing",
            "tls-curve-preferences",
            "tls-sni-cert-key",
        ],
        &[],
        "the port of health checks and metrics has no such setting",
    ),
    warn(&["authentication-skip-lookup"], &["true"], "client CAs come only from --client-ca-file"),
    reject(&["min-compatibility-version"], &[], "it is always the version before the cluster's"),
    reject(&["leader-elect-resource-lock"], &["leases"], "the lock is a Lease"),
];

/// Of the flags that `up` rejects, those that the separate API server rejects too: ignoring them would allow what the user
/// has forbidden.
pub const API_SERVER_RESTRICTIONS: Names = &[
    "allow-privileged",
    "disable-http2-serving",
    "enable-bootstrap-token-auth",
    "feature-gates",
    "max-connection-bytes-per-sec",
    "min-compatibility-version",
    "requestheader-extra-headers-prefix",
    "requestheader-group-headers",
    "requestheader-username-headers",
];

pub const API_SERVER: Compat = Compat {
    unsupported: &[&[
        warn(&["apiserver-count"], &[], "the servers find each other"),
        warn(&["kubelet-preferred-address-types"], &["InternalIP"], "kubelets are reached at their InternalIP"),
        warn(&["kubelet-timeout"], &["5s"], "the timeout is 5s"),
        warn(
            &["default-watch-cache-size", "watch-cache-sizes", "watch-cache"],
            &["true"],
            "reads are always served from memory",
        ),
        warn(&["delete-collection-workers"], &["1"], "a collection has one worker"),
        warn(&["enable-aggregator-routing"], &["true"], "aggregated servers are reached at their endpoints"),
        warn(
            &["audit-log-batch-buffer-size", "audit-log-batch-max-size", "audit-log-batch-max-wait"],
            &[],
            "the audit log's buffer and batch sizes are fixed",
        ),
        warn(&["audit-log-truncate-enabled", "audit-log-compress"], &["false"], "audit events are written as they are"),
        reject(&["storage-backend"], &["etcd3"], "the data is in the embedded store, or in etcd 3"),
        reject(&["admission-control"], &[], "use --enable-admission-plugins"),
        reject(&["cloud-provider"], &["", "external"], "there are no built-in cloud providers"),
    ]],
    config_file: None,
};

pub const CONTROLLER_MANAGER: Compat = Compat {
    unsupported: &[
        CLIENT,
        LEADER,
        &[
            warn(&["cluster-name"], &["kubernetes"], "only cloud providers use it"),
            warn(
                &[
                    "cloud-config",
                    "concurrent-service-syncs",
                    "configure-cloud-routes",
                    "external-cloud-volume-plugin",
                    "route-reconciliation-period",
                ],
                &["", "false"],
                "only cloud providers use it",
            ),
            warn(
                &["attach-detach-reconcile-sync-period", "disable-attach-detach-reconcile-sync", "min-resync-period"],
                &[],
                "the controllers act on each change and deadline, and do not poll",
            ),
            warn(
                &["controller-start-interval", "controller-shutdown-timeout"],
                &[],
                "the controllers start and stop together",
            ),
            warn(&["concurrent-validating-admission-policy-status-syncs"], &[], "the API server writes that status"),
            warn(
                &[
                    "pv-recycler-increment-timeout-nfs",
                    "pv-recycler-minimum-timeout-hostpath",
                    "pv-recycler-minimum-timeout-nfs",
                    "pv-recycler-pod-template-filepath-hostpath",
                    "pv-recycler-pod-template-filepath-nfs",
                    "pv-recycler-timeout-increment-hostpath",
                ],
                &[],
                "volumes are not recycled",
            ),
            warn(&["enable-hostpath-provisioner"], &["false"], "there is no provisioner kubernetes.io/host-path"),
            warn(
                &["enable-leader-migration", "leader-migration-config"],
                &["", "false"],
                "there are no cloud controllers to migrate",
            ),
            warn(&["flex-volume-plugin-dir"], &[], "FlexVolume is not supported"),
            reject(&["cloud-provider"], &["", "external"], "there are no built-in cloud providers"),
            reject(&["cidr-allocator-type"], &["RangeAllocator"], "ranges come from --cluster-cidr"),
        ],
    ],
    config_file: None,
};

pub const CLOUD_CONTROLLER_MANAGER: Compat = Compat {
    unsupported: &[
        CLIENT,
        LEADER,
        &[
            warn(&["configure-cloud-routes", "allocate-node-cidrs"], &["false"], "the pod network sets the routes"),
            warn(&["cluster-cidr", "route-reconciliation-period"], &[], "the pod network sets the routes"),
            warn(&["cluster-name", "concurrent-service-syncs"], &[], "the built-in provider does not need it"),
            warn(&["use-service-account-credentials"], &["false"], "all controllers act as the kubeconfig's user"),
            reject(&["cloud-provider"], &["coracle"], "run that cloud's own controller manager"),
            reject(&["cloud-config"], &[""], "the built-in provider has no configuration file"),
            reject(&["controllers"], &["*"], "all controllers that the provider supports always run"),
        ],
    ],
    config_file: None,
};

pub const SCHEDULER: Compat = Compat {
    unsupported: &[
        CLIENT,
        LEADER,
        &[
            warn(&["pod-max-in-unschedulable-pods-duration"], &[], "the period is fixed"),
            reject(&["write-config-to"], &[""], "the configuration is only read"),
        ],
    ],
    config_file: Some(&SCHEDULER_FILE),
};

pub const SCHEDULER_FILE: ConfigFile = ConfigFile {
    api_version: "kubescheduler.config.k8s.io/v1",
    kind: "KubeSchedulerConfiguration",
    values: &[
        ("clientConnection.burst", "kube-api-burst"),
        ("clientConnection.contentType", "kube-api-content-type"),
        ("clientConnection.kubeconfig", "kubeconfig"),
        ("clientConnection.qps", "kube-api-qps"),
        ("enableContentionProfiling", "contention-profiling"),
        ("enableProfiling", "profiling"),
        ("leaderElection.leaderElect", "leader-elect"),
        ("leaderElection.leaseDuration", "leader-elect-lease-duration"),
        ("leaderElection.renewDeadline", "leader-elect-renew-deadline"),
        ("leaderElection.resourceLock", "leader-elect-resource-lock"),
        ("leaderElection.resourceName", "leader-elect-resource-name"),
        ("leaderElection.resourceNamespace", "leader-elect-resource-namespace"),
        ("leaderElection.retryPeriod", "leader-elect-retry-period"),
    ],
    paths: &[],
    structured: coracle_scheduler::CONFIG_FIELDS,
    rejected: &[],
};

const KUBELET_ONLY: &[Unsupported] = &[
    warn(&["pod-infra-container-image"], &[], "the runtime chooses the image of sandboxes"),
    warn(&["kubelet-cgroups", "runtime-cgroups"], &[], "cgroups are named after --data-dir"),
    warn(&["root-dir"], &["/var/lib/kubelet"], "the files of pods are in --data-dir"),
    warn(&["read-only-port"], &["0"], "there is no unauthenticated port"),
    warn(&["hairpin-mode"], &[], "pods always reach themselves through their Services"),
    warn(&["node-status-update-frequency"], &["10s"], "the period is fixed"),
    warn(&["volume-plugin-dir"], &[], "FlexVolume is not supported"),
    reject(&["authentication-token-webhook"], &["true"], "the API server always reviews tokens"),
    reject(&["register-node"], &["true"], "the kubelet always registers its Node"),
    reject(&["enable-server", "enable-debugging-handlers"], &["true"], "the kubelet's API is always served"),
    warn(&["cgroups-per-qos"], &["true"], "pods always have QoS cgroups"),
    warn(
        &["memory-manager-policy", "topology-manager-policy"],
        &["none", "None"],
        "memory and devices are not aligned to NUMA nodes",
    ),
];

/// On the command line of `up`, these names mean something else.
const KUBELET_AMBIGUOUS: &[Unsupported] = &[
    warn(&["pod-cidr"], &[], "the pod network uses spec.podCIDRs of the Node"),
    warn(
        &["enable-debug-flags-handler", "enable-profiling-handler", "enable-system-log-query"],
        &["false"],
        "it is never served",
    ),
    warn(&["anonymous-auth"], &["false"], "the kubelet's API always requires credentials"),
    warn(&["authorization-mode"], &["Webhook"], "the API server always authorizes requests"),
];

/// Units of a kubelet may have these. `up` does not know them.
const KUBELET_UNITS: &[Unsupported] = &[
    warn(
        &[
            "application-metrics-count-limit",
            "boot-id-file",
            "container-hints",
            "containerd",
            "containerd-namespace",
            "enable-load-reader",
            "event-storage-age-limit",
            "event-storage-event-limit",
            "global-housekeeping-interval",
            "housekeeping-interval",
            "log-cadvisor-usage",
            "machine-id-file",
            "storage-driver-buffer-duration",
            "storage-driver-db",
            "storage-driver-host",
            "storage-driver-password",
            "storage-driver-secure",
            "storage-driver-table",
            "storage-driver-user",
        ],
        &[],
        "there is no cAdvisor",
    ),
    warn(
        &[
            "authentication-token-webhook-cache-ttl",
            "authorization-webhook-cache-authorized-ttl",
            "authorization-webhook-cache-unauthorized-ttl",
            "cpu-manager-reconcile-period",
            "event-burst",
            "event-qps",
            "file-check-frequency",
            "http-check-frequency",
            "max-open-files",
            "node-status-max-images",
            "oom-score-adj",
            "registry-burst",
            "registry-qps",
            "streaming-connection-idle-timeout",
            "sync-frequency",
            "volume-stats-agg-period",
        ],
        &[],
        "the kubelet's periods and limits are fixed",
    ),
    warn(
        &["kube-reserved-cgroup", "system-reserved-cgroup", "system-cgroups"],
        &[""],
        "only the cgroups of pods are managed",
    ),
    warn(
        &[
            "experimental-allocatable-ignore-eviction",
            "experimental-mounter-path",
            "kernel-memcg-notification",
            "make-iptables-util-chains",
            "qos-reserved",
        ],
        &["", "false"],
        "the kubelet has no such setting",
    ),
    warn(
        &["reserved-memory", "topology-manager-policy-options", "topology-manager-scope"],
        &[],
        "memory and devices are not aligned to NUMA nodes",
    ),
    warn(
        &["enable-controller-attach-detach", "local-storage-capacity-isolation"],
        &["true"],
        "it cannot be turned off",
    ),
    reject(&["manifest-url", "manifest-url-header"], &[""], "static pods come from --pod-manifest-path"),
    reject(
        &["exit-on-lock-contention", "lock-file", "runonce"],
        &["", "false"],
        "the kubelet runs until it is stopped",
    ),
];

const AGENT_CERTIFICATES: &str = "the kubelet's certificates come from the cluster's CA, and are always renewed";
const AGENT_ROTATION: &[Unsupported] =
    &[warn(&["rotate-certificates", "rotate-server-certificates"], &["true"], AGENT_CERTIFICATES)];

pub const KUBELET: Compat =
    Compat { unsupported: &[CLIENT, KUBELET_ONLY, KUBELET_AMBIGUOUS, KUBELET_UNITS], config_file: Some(&KUBELET_FILE) };

/// For the command line of `up`, `init` and `join`.
pub const AGENT_KUBELET: Compat = Compat {
    unsupported: &[KUBELET_ONLY, AGENT_ROTATION, &[reject(&["config-dir"], &[""], "use --kubelet-config-dir")]],
    config_file: None,
};

/// For their `--kubelet-config`.
pub const AGENT_KUBELET_FILE: Compat = Compat {
    unsupported: &[
        CLIENT,
        KUBELET_ONLY,
        KUBELET_AMBIGUOUS,
        AGENT_ROTATION,
        &[
            warn(&["v"], &["0"], "use --log"),
            warn(&["client-ca-file"], &[], "the cluster's CA verifies the kubelet's clients"),
            reject(&["tls-cert-file", "tls-private-key-file"], &[], AGENT_CERTIFICATES),
        ],
    ],
    config_file: Some(&KUBELET_FILE),
};

const KUBELET_FILE: ConfigFile = ConfigFile {
    api_version: "kubelet.config.k8s.io/v1beta1",
    kind: "KubeletConfiguration",
    values: &[
        ("address", "address"),
        ("allowedUnsafeSysctls", "allowed-unsafe-sysctls"),
        ("authentication.anonymous.enabled", "anonymous-auth"),
        ("authentication.webhook.enabled", "authentication-token-webhook"),
        ("authorization.mode", "authorization-mode"),
        ("cgroupDriver", "cgroup-driver"),
        ("cgroupRoot", "cgroup-root"),
        ("cgroupsPerQOS", "cgroups-per-qos"),
        ("clusterDNS", "cluster-dns"),
        ("clusterDomain", "cluster-domain"),
        ("containerLogMaxFiles", "container-log-max-files"),
        ("containerLogMaxSize", "container-log-max-size"),
        ("containerRuntimeEndpoint", "container-runtime-endpoint"),
        ("cpuCFSQuota", "cpu-cfs-quota"),
        ("cpuCFSQuotaPeriod", "cpu-cfs-quota-period"),
        ("cpuManagerPolicy", "cpu-manager-policy"),
        ("cpuManagerPolicyOptions", "cpu-manager-policy-options"),
        ("crashLoopBackOff.maxContainerRestartPeriod", "max-container-restart-period"),
        ("enableDebugFlagsHandler", "enable-debug-flags-handler"),
        ("enableDebuggingHandlers", "enable-debugging-handlers"),
        ("enableProfilingHandler", "enable-profiling-handler"),
        ("enableServer", "enable-server"),
        ("enableSystemLogHandler", "enable-system-log-handler"),
        ("enableSystemLogQuery", "enable-system-log-query"),
        ("enforceNodeAllocatable", "enforce-node-allocatable"),
        ("evictionHard", "eviction-hard"),
        ("evictionMaxPodGracePeriod", "eviction-max-pod-grace-period"),
        ("evictionMinimumReclaim", "eviction-minimum-reclaim"),
        ("evictionPressureTransitionPeriod", "eviction-pressure-transition-period"),
        ("evictionSoft", "eviction-soft"),
        ("evictionSoftGracePeriod", "eviction-soft-grace-period"),
        ("failCgroupV1", "fail-cgroupv1"),
        ("failSwapOn", "fail-swap-on"),
        ("featureGates", "feature-gates"),
        ("hairpinMode", "hairpin-mode"),
        ("healthzBindAddress", "healthz-bind-address"),
        ("healthzPort", "healthz-port"),
        ("imageGCHighThresholdPercent", "image-gc-high-threshold"),
        ("imageGCLowThresholdPercent", "image-gc-low-threshold"),
        ("imageMaximumGCAge", "image-maximum-gc-age"),
        ("imageMinimumGCAge", "minimum-image-ttl-duration"),
        ("imagePullCredentialsVerificationPolicy", "image-pull-credentials-verification-policy"),
        ("imageServiceEndpoint", "image-service-endpoint"),
        ("kubeAPIBurst", "kube-api-burst"),
        ("kubeAPIQPS", "kube-api-qps"),
        ("kubeReserved", "kube-reserved"),
        ("logging.format", "logging-format"),
        ("logging.verbosity", "v"),
        ("maxParallelImagePulls", "max-parallel-image-pulls"),
        ("maxPods", "max-pods"),
        ("memoryManagerPolicy", "memory-manager-policy"),
        ("memorySwap.swapBehavior", "swap-behavior"),
        ("mergeDefaultEvictionSettings", "merge-default-eviction-settings"),
        ("nodeStatusUpdateFrequency", "node-status-update-frequency"),
        ("podCIDR", "pod-cidr"),
        ("podPidsLimit", "pod-max-pids"),
        ("podsPerCore", "pods-per-core"),
        ("port", "port"),
        ("preloadedImagesVerificationAllowlist", "preloaded-images-verification-allowlist"),
        ("protectKernelDefaults", "protect-kernel-defaults"),
        ("providerID", "provider-id"),
        ("readOnlyPort", "read-only-port"),
        ("registerNode", "register-node"),
        ("registerWithTaints", "register-with-taints"),
        ("reservedSystemCPUs", "reserved-cpus"),
        ("rotateCertificates", "rotate-certificates"),
        ("runtimeRequestTimeout", "runtime-request-timeout"),
        ("seccompDefault", "seccomp-default"),
        ("serializeImagePulls", "serialize-image-pulls"),
        ("serverTLSBootstrap", "rotate-server-certificates"),
        ("shutdownGracePeriod", "shutdown-grace-period"),
        ("shutdownGracePeriodByPodPriority", "shutdown-grace-period-by-pod-priority"),
        ("shutdownGracePeriodCriticalPods", "shutdown-grace-period-critical-pods"),
        ("singleProcessOOMKill", "single-process-oom-kill"),
        ("systemReserved", "system-reserved"),
        ("tlsCipherSuites", "tls-cipher-suites"),
        ("tlsCurvePreferences", "tls-curve-preferences"),
        ("tlsMinVersion", "tls-min-version"),
        ("topologyManagerPolicy", "topology-manager-policy"),
    ],
    paths: &[
        ("authentication.x509.clientCAFile", "client-ca-file"),
        ("resolvConf", "resolv-conf"),
        ("staticPodPath", "pod-manifest-path"),
        ("tlsCertFile", "tls-cert-file"),
        ("tlsPrivateKeyFile", "tls-private-key-file"),
    ],
    structured: &[],
    rejected: &["staticPodURL"],
};

pub const PROXY: Compat = Compat {
    unsupported: &[
        CLIENT,
        &[
            warn(&["bind-address"], &["0.0.0.0", "::"], "the IP families are those of the ServiceCIDR `kubernetes`"),
            warn(
                &["iptables-sync-period", "iptables-min-sync-period", "ipvs-sync-period", "ipvs-min-sync-period"],
                &[],
                "changes are applied at once",
            ),
            warn(&["masquerade-all"], &["false"], "only traffic from outside --cluster-cidr is masqueraded"),
            warn(
                &[
                    "bind-address-hard-fail",
                    "boot-id-file",
                    "config-sync-period",
                    "iptables-localhost-nodeports",
                    "iptables-masquerade-bit",
                    "ipvs-exclude-cidrs",
                    "ipvs-strict-arp",
                    "ipvs-tcp-timeout",
                    "ipvs-tcpfin-timeout",
                    "ipvs-udp-timeout",
                    "machine-id-file",
                    "oom-score-adj",
                ],
                &[],
                "the proxy has no such setting",
            ),
            warn(
                &["pod-bridge-interface", "pod-interface-name-prefix"],
                &[""],
                "pods are recognized by --cluster-cidr",
            ),
            reject(&["init-only", "write-config-to"], &["", "false"], "the proxy runs until it is stopped"),
            reject(&["nodeport-addresses"], &["", "0.0.0.0/0"], "node ports are served on all addresses"),
            warn(&["detect-local-mode"], &["ClusterCIDR"], "pods are recognized by --cluster-cidr"),
            reject(&["cleanup"], &["false"], "use `coracle reset`"),
        ],
    ],
    config_file: Some(&ConfigFile {
        api_version: "kubeproxy.config.k8s.io/v1alpha1",
        kind: "KubeProxyConfiguration",
        values: &[
            ("bindAddress", "bind-address"),
            ("clientConnection.burst", "kube-api-burst"),
            ("clientConnection.contentType", "kube-api-content-type"),
            ("clientConnection.kubeconfig", "kubeconfig"),
            ("clientConnection.qps", "kube-api-qps"),
            ("clusterCIDR", "cluster-cidr"),
            ("conntrack.maxPerCore", "conntrack-max-per-core"),
            ("conntrack.min", "conntrack-min"),
            ("conntrack.tcpBeLiberal", "conntrack-tcp-be-liberal"),
            ("conntrack.tcpCloseWaitTimeout", "conntrack-tcp-timeout-close-wait"),
            ("conntrack.tcpEstablishedTimeout", "conntrack-tcp-timeout-established"),
            ("conntrack.udpStreamTimeout", "conntrack-udp-timeout-stream"),
            ("conntrack.udpTimeout", "conntrack-udp-timeout"),
            ("detectLocalMode", "detect-local-mode"),
            ("enableProfiling", "profiling"),
            ("featureGates", "feature-gates"),
            ("healthzBindAddress", "healthz-bind-address"),
            ("hostnameOverride", "hostname-override"),
            ("iptables.masqueradeAll", "masquerade-all"),
            ("ipvs.scheduler", "ipvs-scheduler"),
            ("logging.format", "logging-format"),
            ("logging.verbosity", "v"),
            ("metricsBindAddress", "metrics-bind-address"),
            ("mode", "proxy-mode"),
            ("nftables.masqueradeAll", "masquerade-all"),
            ("nodePortAddresses", "nodeport-addresses"),
        ],
        paths: &[],
        structured: &[],
        rejected: &[],
    }),
};

/// For `dns` and `network`, which have no upstream counterpart with flags.
pub const OTHER: Compat = Compat { unsupported: &[], config_file: None };
