#!/usr/bin/env bash
# Tests upstream's kubelet on `coracle runtime`, whose handler `runc` stands for runc. Run it with isolated.sh.
set -Eeuo pipefail
source "$(dirname "$0")/cluster.sh"
source "$(dirname "$0")/pods.sh"
trap 'echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR
trap '[ $? = 0 ] || { tail -n 12 ./*.log | cut -c -400; kubectl get nodes,pods,events --request-timeout 10s; }; reset_runtime' EXIT

socket=unix:///run/cri.sock
serve() {
  "$CORACLE" runtime --data-dir node --listen $socket --runtime-handler "runc=$PWD/logging-runc" >>runtime.log 2>&1 &
  runtime=$!
}
reset_runtime() {
  kill "$runtime" && wait "$runtime"
  "$CORACLE" reset --yes --data-dir node
}

step 'a node joins'
printf '#!/bin/sh\necho "$*" >>%q\nexec %q "$@"\n' "$PWD/runc.log" "$(command -v runc)" >logging-runc
chmod +x logging-runc
"$CORACLE" image load image --name $image --data-dir node
serve
start "$CORACLE" up --no-node --data-dir data --kubeconfig "$KUBECONFIG" --listen 0.0.0.0:6443
soon kubectl get --raw /readyz
write_kubelet_configuration
# The kubelet exits if its first call to the runtime fails.
soon serves_cri "${socket#unix://}"
start kubelet --config kubelet.yaml --hostname-override theirs --node-ip "$ADDRESS" --kubeconfig "$KUBECONFIG" \
  --container-runtime-endpoint $socket
soon prints 'coracle://*' value node/theirs .status.nodeInfo.containerRuntimeVersion
[ -n "$(value node/theirs .spec.podCIDR)" ] || kubectl patch node theirs -p '{"spec": {"podCIDR": "10.244.0.0/24"}}'

step 'pods run, on the built-in runtime and on runc'
for handler in runc unknown; do
  kubectl create -f - <<<"{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: $handler}, handler: $handler}"
done
create_pods '' ''
create_pods runc- 'runtimeClassName: runc,'
run_pod shared 'tty; cat /proc/1/comm; exec sleep 3600' 'runtimeClassName: runc, shareProcessNamespace: true,' 'tty: true,'
run_pod unknown true 'runtimeClassName: unknown,'
run_pod broken true 'runtimeClassName: runc, restartPolicy: Never,' 'workingDir: /bin/busybox,'
check_pods ''
check_pods runc-
soon prints '/dev/pts/0*pause*' kubectl logs shared
soon prints '*no runtime for "unknown" is configured*' kubectl get events --field-selector involvedObject.name=unknown
soon prints '*logging-runc: *not a directory*' container broken state.terminated.message
id=$(container runc-web containerID) && id=${id#coracle://}
grep -q " create .*$id" runc.log
grep -q " exec .*$id" runc.log
own_id=$(container web containerID)
prints 0 grep -c "${own_id#coracle://}" runc.log
soon prints '*"name": "main"*"workingSetBytes": [1-9]*' kubectl get --raw /api/v1/nodes/theirs/proxy/stats/summary

step 'pods and their network outlast a crash of the runtime'
kill -KILL "$runtime"
wait "$runtime" || true
serve
for pod in web runc-web; do
  soon prints served kubectl exec $pod -- cat /tmp/index.html
  prints 0 container $pod restartCount
done
run_pod later 'exec sleep 3600'
ready later
prints served kubectl exec later -- wget -qO- "http://$(value pod/web .status.podIP):8000"

step 'deleted pods are stopped'
kubectl delete pods --all --timeout 180s
soon prints '' ls /run/netns
step 'passed'
