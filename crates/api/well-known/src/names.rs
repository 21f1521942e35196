//! The labels, annotations and other names in Coracle's own domain.

/// What all of the names start with.
pub const PREFIX: &str = "coracle.local/";

documented! {
    &str;
    "Annotations that you set" {
        /// On an Ingress, a Gateway, a route or a Service: the namespaces that may use its hosts or refer to it, or
        /// `*`.
        SHARE_WITH = "coracle.local/share-with";
        /// On an Ingress: how long the proxy waits for the backend, from 1 to 86400.
        TIMEOUT_SECONDS = "coracle.local/timeout-seconds";
        /// On an Ingress, or an IngressClass for all of its own: the size limit of a request's body.
        MAX_BODY_BYTES = "coracle.local/max-body-bytes";
        /// On an Ingress or a Gateway: `true` fills its TLS Secrets with certificates from the ACME CA.
        ACME = "coracle.local/acme";
        /// On an IngressClass: `ingress-nginx` or `coracle`, whose matching and defaults its Ingresses get.
        SEMANTICS = "coracle.local/semantics";
        /// On an IngressClass: the `Strict-Transport-Security` of its responses over TLS, or `false`.
        HSTS = "coracle.local/hsts";
        /// On an IngressClass: the Secret, as `NAMESPACE/NAME`, for hosts without a certificate of their own.
        DEFAULT_CERTIFICATE = "coracle.local/default-certificate";
        /// On an IngressClass: the ports that Gateways may use besides 80, 443, 8080 and 8443.
        EXTRA_PORTS = "coracle.local/extra-ports";
        /// On an IngressClass: the label, as `KEY` or `KEY=VALUE`, of the nodes that run the proxy.
        NODE_LABEL = "coracle.local/node-label";
        /// On an IngressClass: the networks whose connections start with the PROXY protocol.
        PROXY_PROTOCOL = "coracle.local/proxy-protocol";
        /// On an IngressClass: `HOST=NAMESPACE,...` lets namespaces use hosts that others hold.
        SHARED_HOSTS = "coracle.local/shared-hosts";
        /// On an IngressClass: `true` redirects the hosts that have TLS to HTTPS by default.
        SSL_REDIRECT = "coracle.local/ssl-redirect";
        /// On an IngressClass: the networks whose `X-Forwarded-*` headers are trusted.
        TRUSTED_PROXIES = "coracle.local/trusted-proxies";
        /// On a GatewayClass: `true` gives each Gateway an address of its own.
        OWN_ADDRESS = "coracle.local/own-address";
        /// On a LoadBalancer Service: the namespaces whose Services may have the same address.
        SHARE_ADDRESS_WITH = "coracle.local/share-address-with";
        /// On a pod: with `true`, `/proc/meminfo` and similar files show the limits of each container.
        LXCFS = "coracle.local/lxcfs";
    }
    "Labels that you set" {
        /// On a workload, a pod or a PVC: the name of its application, for backups and restores.
        APPLICATION = "coracle.local/application";
    }
    "Controllers, classes and images" {
        /// The `controller` of the IngressClasses that Coracle serves.
        INGRESS_CONTROLLER = "coracle.local/ingress";
        /// The `controllerName` of the GatewayClasses that Coracle serves.
        GATEWAY_CONTROLLER = "coracle.local/gateway";
        /// The `loadBalancerClass` that selects the built-in load balancer.
        LOAD_BALANCER_CLASS = "coracle.local/load-balancer";
        /// The `provisioner` of the StorageClasses whose volumes are directories on a node.
        LOCAL_PATH_PROVISIONER = "coracle.local/local-path";
        /// The image of `up --demo`.
        DEMO_IMAGE = "coracle.local/demo:1";
    }
    "Labels and conditions that Coracle sets" {
        /// Label of the Nodes of `up --simulated-nodes`, which have no network and no kubelet API.
        SIMULATED = "coracle.local/simulated";
        /// Label of a PV that a restore has retained: the reclaim policy that `coracle unretain` gives back.
        RETAINED_FROM = "coracle.local/retained-from";
        /// Label of the ConfigMaps in which control planes record the names of their API servers.
        API_SERVER = "coracle.local/api-server";
        /// Label of the records of deleted Nodes, and annotation of one that has come back and is held.
        DEPARTED_NODE = "coracle.local/departed-node";
        /// Annotation of the namespace `kube-system`: the cluster's Kubernetes version. Without it, that is 1.36.
        KUBERNETES_VERSION = "coracle.local/kubernetes-version";
        /// Condition of the Services that the built-in load balancer serves.
        LOAD_BALANCER_READY = "coracle.local/LoadBalancerReady";
    }
    "Annotations that Coracle sets on Nodes" {
        /// The node runs Coracle's agent, in this version. The API server verifies its kubelet and its pods' addresses.
        AGENT = "coracle.local/agent";
        /// The ports on which the node's Ingress proxy cannot listen, as `PORT,...`.
        UNBOUND_PORTS = "coracle.local/unbound-ports";
        /// With `true`, other machines cannot open connections to the node, and API servers reach it through its
        /// tunnel.
        BEHIND_NAT = "coracle.local/behind-nat";
        /// Why the node's GPUs cannot be used, as a JSON object with a message for each resource. `coracle why` shows it.
        GPU_PROBLEMS = "coracle.local/gpu-problems";
        /// The time of the latest restore and the pods that it left on the node. Other pods stop gracefully.
        RESTORED_PODS = "coracle.local/restored-pods";
        /// With `false`, the node runs no CNI plugins, because it has started without `--cni-chain`.
        RUNS_CNI_PLUGINS = "coracle.local/runs-cni-plugins";
        /// The CAs that a worker uses, which a rotation of the CA waits for.
        CERTIFICATE_AUTHORITIES = "coracle.local/certificate-authorities";
        /// The TCP addresses on which the node's own components listen. Pods cannot use them as host ports.
        HOST_SOCKETS = "coracle.local/host-sockets";
        /// Where components serve metrics, as `NAME=IP:PORT,...`. An unspecified IP stands for the node's addresses.
        METRICS_SOCKETS = "coracle.local/metrics-sockets";
        /// A worker asks the control plane to delete its Node. The value is the Node's UID.
        LEAVE = "coracle.local/leave";
        /// The ports and addresses that load balancers can use, such as `tcp/22=listener,tcp/80=free`.
        LOAD_BALANCER_REPORT = "coracle.local/load-balancer";
        /// The port of the pod network's tunnel, if the default is taken, as by another cluster on the host.
        NETWORK_PORT = "coracle.local/network-port";
        /// The nodes from which a `mesh` node receives nothing, separated by commas.
        NETWORK_SILENT_NODES = "coracle.local/network-silent-nodes";
        /// The watched nodes that have stopped responding, separated by commas. Set only in large clusters.
        NETWORK_SUSPECTED_NODES = "coracle.local/network-suspected-nodes";
        /// The directory of the node's `local-path` volumes.
        VOLUMES_DIRECTORY = "coracle.local/volumes-directory";
        /// The provisioner's requests to create or remove the directories of volumes.
        VOLUME_REQUESTS = "coracle.local/volume-requests";
        /// The node's responses to those requests.
        VOLUME_RESULTS = "coracle.local/volume-results";
    }
    "Annotations that Coracle sets on other objects" {
        /// On a container in the CRI: the NVIDIA GPUs that a device plugin has assigned. If it is empty, the container
        /// manages devices, and gets those of its own `NVIDIA_VISIBLE_DEVICES`.
        VISIBLE_GPUS = "coracle.local/visible-gpus";
        /// On a CertificateSigningRequest: the approver first checks that it can connect to the node's kubelet.
        CHECK_KUBELET_PORT = "coracle.local/check-kubelet-port";
        /// On a PV: the state of its move to another node. It is also the PV's finalizer while there is a second copy.
        VOLUME_MOVE = "coracle.local/volume-move";
        /// On a PV that is being filled as a clone: the PVC that it will be bound to.
        VOLUME_CLONE_FOR = "coracle.local/volume-clone-for";
        /// On a PVC: the time of the backup whose data `restore --volumes` is about to send to its volume.
        AWAITS_RESTORE = "coracle.local/awaits-restore";
        /// On the built-in IngressClass, while another class is the default in its place.
        YIELDED_DEFAULT = "coracle.local/yielded-default";
        /// On the ConfigMap that records who holds each host name: the version of its format.
        LEDGER_FORMAT = "coracle.local/format";
        /// On that ConfigMap: the installed resources of the Gateway API, as `VERSION/RESOURCE,...`.
        LEDGER_GATEWAY_RESOURCES = "coracle.local/gateway-resources";
        /// On that ConfigMap: changes when another Secret becomes readable for nodes.
        LEDGER_SECRETS = "coracle.local/secrets";
        /// On that ConfigMap: the pending ACME challenges, each a line with a host and its key authorization.
        LEDGER_CHALLENGES = "coracle.local/acme-challenges";
        /// On a TLS Secret: the ACME directory that issued it. Coracle renews no Secret without it.
        ACME_ISSUER = "coracle.local/acme-issuer";
    }
}
