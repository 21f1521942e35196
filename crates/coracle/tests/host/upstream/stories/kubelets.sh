#!/usr/bin/env bash
# Compares Coracle's node with the kubelet of Kubernetes 1.34 on containerd. The arguments go to judge.py.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
source "$here/../cluster.sh"
trap '[ $? = 0 ] || tail -n 4 ./*.log | cut -c -400; "$CORACLE" reset --yes --data-dir node >reset.log' EXIT

other_image=images.test/other:1.0
for name in $image $other_image; do "$CORACLE" image load image --name "$name" --data-dir node >load.log; done
start_runtime
ctr --namespace k8s.io images tag $image $other_image >load.log
soon serves_cri /run/containerd/containerd.sock

echo 'tester,tester,tester,system:masters' >tokens.csv
cat >ours.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
crashLoopBackOff: {maxContainerRestartPeriod: 2s}
evictionHard: {memory.available: 1Mi}
imageGCHighThresholdPercent: 100
resolvConf: ''
END
cat ours.yaml - >theirs.yaml <<END
authentication: {x509: {clientCAFile: $PWD/data/pki/ca.crt}}
cgroupRoot: $CGROUP
failCgroupV1: false
failSwapOn: false
# Both are on from 1.35.
featureGates: {ContainerRestartRules: true, KubeletCrashLoopBackOffMax: true}
healthzPort: 0
makeIPTablesUtilChains: false
podLogsDir: $PWD/logs
port: 10260
syncFrequency: 5s
volumePluginDir: /run/flex
END

IMAGES="$image $other_image" "$PROGRAMS/python/bin/python" -B "$here/kubelets.py" "$@"
