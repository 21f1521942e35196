# Follows a tutorial of kubeadm on machines that have had Docker and a cluster before, and then installs a pod network.
# shellcheck source=examples/lib/example.sh
. "$(dirname "$0")/../../../../../examples/lib/example.sh"
begin
machine master 11
machine worker 12
stop() { run "$1" "xargs kill <~/$2.pid"; }
pod() {
  await master "kubectl run $1 --image busybox:1.37 --overrides '{\"spec\": {\"nodeName\": \"worker\", \"terminationGracePeriodSeconds\": 1}}' -- sleep 600"
}
install_plugin() {
  run worker "echo '{\"cniVersion\": \"0.3.1\", \"name\": \"a\", \"plugins\": [{\"type\": \"blocks\"}]}' >/etc/cni/net.d/10-calico.conflist"
}

step "The advice for a mirror works without a cluster"
start switch mirror "busybox httpd -f -vv -p 5000 -h ~/tmp"
await master "curl -s 192.0.2.1:5000"
run master "mkdir /etc/docker; echo '{\"registry-mirrors\": [\"http://192.0.2.1:5000\"]}' >/etc/docker/daemon.json"
advice='add `registry-mirror: \["http://192.0.2.1:5000"\]` to /etc/coracle/config.yaml'
run master "coracle doctor --data-dir ~/data || true" "$advice"
run master "! coracle pull --data-dir ~/data first:1" "$advice"
run master "echo 'registry-mirror: [\"http://me:sesame@192.0.2.1:5000\"]' >>/etc/coracle/config.yaml"
run master "! coracle pull --data-dir ~/data first:1"
await switch "cat ~/mirror.log" "/v2/library/first/"
run master "echo 'registry-mirror: [\"http://127.0.0.1:1\"]' >~/dead.yaml"
run master "CORACLE_CONFIG=~/dead.yaml coracle pull --data-dir ~/data first:1 || true" "skipping the registry mirror 127.0.0.1:1"

step "init takes kubeadm's flags"
run master "! setpriv --bounding-set=-sys_admin,-net_admin coracle up" "coracle up --no-node"
start master init "coracle init --v=5 --ignore-preflight-errors=NumCPU --service-cidr 10.20.0.0/12 --upload-certs" "discovery-token"
run master "cat ~/init.log" "already has a pod network"
run master "mkdir -p /etc/kubernetes/manifests; touch /etc/kubernetes/manifests/kube-vip.yaml"
run master "$lib/../base-image.sh busybox:1.37"

step "join names what a former cluster has left"
join=$(grep -o "coracle join .*" "$work/master/init.log")
run worker "mkdir -p /var/lib/kubelet/pki; ip link add cni0 up type bridge"
run worker "ip address add 10.244.1.1/24 dev cni0"
run worker "coracle doctor --data-dir ~/data || true" "warning network .*ip link delete cni0"
run worker "timeout 150 $join 2>&1 | tr '\n' ' '" "pass --kubelet-port 10250.*ip link delete cni0"
run worker "ip link delete cni0"
start worker join "$join --kubelet-port 10250" "^Ready"

step "The worker takes over the mirror, without its password"
await master "kubectl run mirrored --image second:1 --overrides '{\"spec\": {\"nodeName\": \"worker\"}}'"
await switch "cat ~/mirror.log" "/v2/library/second/"
run master "kubectl -n kube-system get configmap coracle-config -o yaml" "docker.io=http://192.0.2.1:5000"
run master "kubectl delete pod mirrored"

step "A plugin with its own addresses fails the sandbox, until its file is removed"
run worker "install blocks.sh ~/cni/blocks"
install_plugin
pod first
await master "coracle why pod/first || true" "/etc/cni/net.d/10-calico.conflist.*remove the file.*--network cni"
await master "coracle status || true" "10-calico.conflist.*remove the file.*--network cni"
run master "! kubectl exec first -- true"
run worker "rm /etc/cni/net.d/10-calico.conflist"
await master "kubectl get pod first" "1/1"
run master "kubectl delete pod first"
await master "kubectl get events --field-selector reason=StaticPodIgnored" "kube-vip.yaml.*--pod-manifest-path"

step "The other remedy"
install_plugin
pod second
stop master init
await master "coracle reset --keep-data --data-dir ~/data"
start master init-cni "coracle init --network cni" "discovery-token"
stop worker join
await worker "coracle reset --keep-data --data-dir ~/data"
start worker join-cni "coracle join --kubelet-port 10250" "^Ready"
await master "kubectl get pod second -o wide" "1/1.*10.244.171.9"
stop worker join-cni
await worker "coracle reset -f --cri-socket /run/none --data-dir ~/data"
