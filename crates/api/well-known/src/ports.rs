//! The default ports of the components.

/// The default range of NodePort Services.
pub const NODE_PORTS: std::ops::RangeInclusive<u16> = 30000..=32767;

documented! {
    u16;
    "Default ports" {
        /// Cluster DNS, over UDP and TCP.
        DNS = 53;
        /// BGP, between nodes and to routers.
        BGP = 179;
        /// etcd's API.
        ETCD_CLIENT = 2379;
        /// etcd, between its members.
        ETCD_PEER = 2380;
        /// etcd's metrics.
        ETCD_METRICS = 2381;
        /// The API server.
        API_SERVER = 6443;
        /// The metrics and health checks of cluster DNS.
        DNS_METRICS = 9153;
        /// The kubelet's `/healthz`.
        KUBELET_HEALTH = 10248;
        /// The service proxy's metrics.
        PROXY_METRICS = 10249;
        /// The kubelet's API.
        KUBELET = 10250;
        /// The service proxy's `/healthz`.
        PROXY_HEALTH = 10256;
        /// The controller manager's metrics and health checks.
        CONTROLLER_MANAGER = 10257;
        /// The cloud controller manager's metrics and health checks.
        CLOUD_CONTROLLER_MANAGER = 10258;
        /// The scheduler's metrics and health checks.
        SCHEDULER = 10259;
    }
}
