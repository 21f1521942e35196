# Runs a static pod of $image in the busybox guest, and prints what its cgroups say and do.
set -eu
soon() {
  end=$(($(date +%s) + 240))
  until "$@" >/dev/null 2>&1; do
    [ "$(date +%s)" -lt $end ] || { echo "gave up waiting for: $*" && cat /root/log && exit 1; }
    sleep 0.5
  done
}
limits() { cat "$1/cpu.weight" "$1/cpu.max" "$1/memory.max" | xargs; }

mkdir -p /root/manifests /root/shared /var/log
mkfifo /root/shared/grow
cat >/root/manifests/limited.yaml <<END
apiVersion: v1
kind: Pod
metadata: {name: limited}
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  restartPolicy: Never
  volumes: [{name: shared, hostPath: {path: /root/shared}}]
  containers:
  - name: main
    image: ${image:?}
    command: [sh, -c, ': >/shared/started; read -r line </shared/grow; tail /dev/zero; touch /shared/survived']
    resources: {requests: {cpu: 700m}, limits: {cpu: 900m, memory: 64Mi}}
    volumeMounts: [{name: shared, mountPath: /shared}]
END
coracle image load /busybox >/dev/null
coracle kubelet --pod-manifest-path /root/manifests >>/root/log 2>&1 &
soon test -e /root/shared/started

pid=$(grep -l '/shared/[g]row' /proc/[0-9]*/cmdline 2>/dev/null | head -n 1 | cut -d / -f 3)
container=/sys/fs/cgroup$(cut -d : -f 3 "/proc/$pid/cgroup")
pod=${container%/*}
echo "pod $(limits "$pod")"
echo "container $(limits "$container")"
echo "OOM score of a critical pod $(cat "/proc/$pid/oom_score_adj")"

echo >/root/shared/grow
soon test ! -e "/proc/$pid"
[ -e /root/shared/survived ] || echo 'OOM kill of the whole container'
