#!/usr/bin/env bash
# Tests our kubelet on containerd. Run it with isolated.sh.
set -Eeuo pipefail
source "$(dirname "$0")/cluster.sh"
source "$(dirname "$0")/pods.sh"
trap 'echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR
trap '[ $? = 0 ] || { tail -n 12 ./*.log | cut -c -400; kubectl get nodes,pods,events --request-timeout 10s; reset_node; }' EXIT

# usage: up FLAG...
up() {
  start "$CORACLE" up --data-dir data --kubeconfig "$KUBECONFIG" --node-name ours --resolv-conf '' "$@"
  coracle=$!
}
up_on_containerd() {
  up --container-runtime-endpoint unix:///run/containerd/containerd.sock --runtime-request-timeout 15s \
    --cni-conf-dir cni --cni-bin-dir plugins,read-only
}
stop() { kill "$1" && { wait "$1" || true; }; }
reset_node() {
  stop "$coracle" || true
  kill -CONT "$containerd" || true
  "$CORACLE" reset --yes --data-dir data
}
node_condition() { value node/ours '.status.conditions[?(@.type=="Ready")].message'; }
# usage: pod_cgroups NAME ; prints the directories
pod_cgroups() { find /sys/fs/cgroup/{,*/}coracle-* -maxdepth 3 -name "pod$1" 2>/dev/null || true; }
tasks() { ctr --namespace k8s.io tasks list --quiet | wc -l; }
# usage: call METHOD FRAME ; calls the CRI socket of `up`, and prints the headers and trailers
call() {
  printf '%b' "$2" | curl --silent --http2-prior-knowledge --unix-socket /run/coracle-*/cri.sock --dump-header - --output response \
    --header 'content-type: application/grpc' --data-binary @- "http://localhost/runtime.v1.RuntimeService/$1"
}

step 'pods run'
mkdir cni plugins read-only
ln -s "$PROGRAMS/debian/usr/lib/cni/loopback" plugins
# As /usr/lib/cni is on an immutable system.
touch read-only/loopback
mount --bind -o ro read-only read-only
start_containerd "$PWD/plugins"
up_on_containerd
soon prints 'containerd://*' value node/ours .status.nodeInfo.containerRuntimeVersion
create_pods '' ''
check_pods ''
kubectl expose pod web --port 80 --target-port 8000
soon prints served kubectl exec web -- wget -qO- http://web.default.svc.cluster.local

step 'the kubelet limits and measures the pod'
uid=$(value pod/web .metadata.uid)
pod_limit() { pod_cgroups "$uid" | while read -r dir; do cat "$dir"/memory.{max,limit_in_bytes} 2>/dev/null || true; done; }
prints 67108864 pod_limit
kubectl patch pod web --subresource resize -p '{"spec": {"containers": [{"name": "main", "resources": {"limits": {"memory": "96Mi"}}}]}}'
soon prints 100663296 memory_limit web
prints 100663296 pod_limit
soon prints '*"name":"main"*"workingSetBytes":[1-9]*"rxBytes":[1-9]*' kubectl get --raw /api/v1/nodes/ours/proxy/stats/summary
soon prints '*container_memory_working_set_bytes{container="main"*pod="web"*' kubectl get --raw /api/v1/nodes/ours/proxy/metrics/cadvisor

step 'the pod of an upgrade runs without a registry'
cc "$(dirname "$0")/../site/broken.c" -DREAL="\"$CORACLE\"" -o broken
"$CORACLE" upgrade broken --data-dir data --dry-run

step 'a relist notices an exit'
run_pod doomed 'exec sleep 3600'
ready doomed
id=$(container doomed containerID)
ctr --namespace k8s.io tasks kill --signal KILL "${id#containerd://}"
soon prints 137 container doomed lastState.terminated.exitCode

step 'a runtime that hangs makes the node NotReady, and pods outlast its restart'
doomed_uid=$(value pod/doomed .metadata.uid)
kill -STOP "$containerd"
kubectl delete pod doomed --wait=false
soon prints '*container runtime is down*did not respond*' node_condition
kill -KILL "$containerd"
wait "$containerd" || true
soon prints '*container runtime is down*connect to*' node_condition
soon prints served page "$(value pod/web .status.podIP):8000"
# Nobody knows whether its container has stopped.
kubectl get pod doomed
ls "data/node/kubelet/pods/$doomed_uid/volumes"/*
start containerd --config containerd.toml
containerd=$!
soon prints '*posting ready status*' node_condition
kubectl wait --for delete pod/doomed --timeout 180s
prints '' pod_cgroups "$doomed_uid"

step 'pods outlast a restart of the kubelet'
stop "$coracle"
up_on_containerd
soon prints served kubectl exec web -- cat /tmp/index.html
run_pod later 'exec sleep 3600'
ready later
soon prints served kubectl exec later -- wget -qO- "http://$(value pod/web .status.podIP):8000"
prints 0 container web restartCount

step 'pods move to the built-in runtime and back'
stop "$coracle"
"$CORACLE" image load image --name $image --data-dir data
up
soon prints 'coracle://*' container later containerID
prints 0 tasks
prints '*grpc-status: 0*' call ListPodSandbox '\0\0\0\0\0'
grep -q later response
prints '*grpc-status: 3*' call RunPodSandbox '\0\0\0\0\1\377'
prints '*grpc-status: 12*' call CheckpointContainer '\0\0\0\0\0'
stop "$coracle"
up_on_containerd
soon prints 'containerd://*' container later containerID
prints '' ls data/node/runtime/sandboxes

step 'reset removes everything, also without the records in the data directory'
stop "$coracle"
rm data/node/remote-runtime.json
mv data/node/kubelet/pods data/node/kubelet/lost
"$CORACLE" reset --yes --data-dir data
prints '' ctr --namespace k8s.io containers list --quiet
prints 0 tasks
prints '' pod_cgroups "$uid"
prints 'plugins/loopback' find cni plugins -mindepth 1
step 'passed'
