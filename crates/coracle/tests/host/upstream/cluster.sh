# Starts our API server and upstream's components around it, each with no more rights than it has in any cluster.
# Their files and logs go to the working directory, which has an OCI layout named `image`.

source "$(dirname "${BASH_SOURCE[0]}")/waiting.sh"
PATH=$PROGRAMS/conda-forge/bin:$PROGRAMS/debian/usr/bin:$PROGRAMS/debian/usr/sbin:$PATH
export KUBECONFIG=$PWD/admin.conf
image=images.test/busybox:1.0

# usage: start PROGRAM ARGUMENT...
start() { "$@" >>"$(basename "$1").log" 2>&1 & }

value() { kubectl get "$1" -o "jsonpath={$2}"; }
page() { curl --silent --max-time 2 "http://$1/"; }

# usage: serves_cri SOCKET ; calls Version with an empty message
serves_cri() {
  head -c 5 /dev/zero | prints '*grpc-status: 0*' curl --silent --http2-prior-knowledge --unix-socket "$1" --dump-header - \
    --output /dev/null --header 'content-type: application/grpc' --data-binary @- http://localhost/runtime.v1.RuntimeService/Version
}

# usage: kubeconfig TOKEN ; prints the name of a new file
kubeconfig() {
  cat >"$1.conf" <<END
clusters: [{name: test, cluster: {server: 'https://127.0.0.1:6443', certificate-authority: $PWD/data/pki/ca.crt}}]
users: [{name: test, user: {token: $1}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
current-context: test
END
  echo "$PWD/$1.conf"
}

start_api_server() {
  local name
  for name in scheduler controller-manager proxy; do echo "$name,system:kube-$name,$name"; done >tokens.csv
  start "$CORACLE" up --no-node --no-scheduler --no-controllers --data-dir data --kubeconfig "$KUBECONFIG" \
    --listen 0.0.0.0:6443 --token-auth-file tokens.csv
  api_server=$!
  soon kubectl get --raw /readyz
}

start_control_plane() {
  # A leader that cannot renew its lease exits: leave time for a restart of the API server on a busy machine.
  local lease_flags=(--leader-elect-lease-duration 120s --leader-elect-renew-deadline 100s) file
  file=$(kubeconfig scheduler)
  start kube-scheduler --{,authentication-,authorization-}kubeconfig="$file" "${lease_flags[@]}"
  start kube-controller-manager --kubeconfig "$(kubeconfig controller-manager)" "${lease_flags[@]}" --secure-port 0 \
    --use-service-account-credentials --root-ca-file data/pki/ca.crt --flex-volume-plugin-dir /run/flex \
    --cluster-signing-cert-file data/pki/ca.crt --cluster-signing-key-file data/pki/ca.key
}

start_runtime() {
  mkdir cni
  echo '{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp",
    "ipam": {"type": "host-local", "subnet": "10.244.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}' >cni/pods.conflist
  start_containerd "$PROGRAMS/debian/usr/lib/cni"
}

# usage: start_containerd CNI_BIN_DIR [USES_SYSTEMD]
start_containerd() {
  cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$image"
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "$1", conf_dir = "$PWD/cni" }
containerd.snapshotter = "native"
containerd.runtimes.runc = { runtime_type = "io.containerd.runc.v2", options = { SystemdCgroup = ${2:-false} } }
END
  start containerd --config containerd.toml
  containerd=$!
  tar -cf image.tar -C image blobs index.json oci-layout
  soon ctr --namespace k8s.io images import --snapshotter native --base-name "${image%:*}" image.tar
}

write_kubelet_configuration() {
  cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: $PWD/data/pki/ca.crt}}
cgroupRoot: $CGROUP
failCgroupV1: false
failSwapOn: false
evictionHard: {memory.available: 1Mi}
makeIPTablesUtilChains: false
resolvConf: ''
volumePluginDir: /run/flex
END
}

# The kubelet requests its certificate with a bootstrap token.
start_node() {
  write_kubelet_configuration
  local token
  token=$(kubeadm token create --kubeconfig "$KUBECONFIG")
  # The kubelet exits if its first call to the runtime or its first certificate request fails.
  soon serves_cri /run/containerd/containerd.sock
  soon kubectl --kubeconfig "$(kubeconfig "$token")" auth can-i create certificatesigningrequests
  start kubelet --config kubelet.yaml --hostname-override theirs --node-ip "$ADDRESS" \
    --bootstrap-kubeconfig "$(kubeconfig "$token")" --kubeconfig kubelet.conf
  soon kubectl get node theirs
  start kube-proxy --kubeconfig "$(kubeconfig proxy)" --hostname-override theirs --proxy-mode nftables --conntrack-max-per-core 0
}

# A kube-apiserver behind the Service `extension`. It trusts only its own administrator and the front proxy CA that our
# server publishes.
start_extension() {
  local published=(configmap/extension-apiserver-authentication --namespace kube-system)
  kubectl get "${published[@]}" -o 'jsonpath={.data.requestheader-client-ca-file}' >proxy-ca.crt
  openssl req -x509 -newkey rsa:2048 -noenc -keyout extension.key -out extension.crt -subj /CN=extension \
    -addext subjectAltName=DNS:extension.default.svc 2>/dev/null
  echo 'extension,extension,extension,system:masters' >extension.csv
  start etcd --data-dir /run/etcd
  start kube-apiserver --etcd-servers http://127.0.0.1:2379 --secure-port 8443 --token-auth-file extension.csv \
    --tls-cert-file extension.crt --tls-private-key-file extension.key --authorization-mode RBAC \
    --service-account-issuer https://extension --service-account-{signing-,}key-file=extension.key \
    --requestheader-client-ca-file proxy-ca.crt --requestheader-{username-headers=X-Remote-User,group-headers=X-Remote-Group} \
    --requestheader-allowed-names "$(kubectl get "${published[@]}" -o 'jsonpath={.data.requestheader-allowed-names}' | tr -d '[]"')"
  soon extension get --raw /readyz
}
extension() { kubectl --kubeconfig /dev/null --server https://127.0.0.1:8443 --insecure-skip-tls-verify --token extension "$@"; }
