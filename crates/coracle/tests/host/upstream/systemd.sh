#!/usr/bin/env bash
# Tests our kubelet on containerd with the cgroup driver systemd. Run it with isolated.sh.
set -Eeuo pipefail

# systemd takes $CGROUP for the root of every hierarchy.
if [ $# = 0 ]; then
  for file in /sys/fs/cgroup/cpuset/cpuset.{cpus,mems}; do
    [ ! -e "$file" ] || cat "$file" >"${file%/*}$CGROUP/${file##*/}"
  done
  # Process 1 moves too, because runc puts its cgroup in front of a slice's path.
  while read -r dir; do
    for pid in 1 $$; do echo "$pid" >"$dir$CGROUP/cgroup.procs"; done
  done < <(awk '$3 ~ /^cgroup2?$/ { print $2 }' /proc/mounts)
  exec unshare --cgroup "$0" entered
fi
mapfile -t hierarchies < <(awk '$3 ~ /^cgroup2?$/ { print $2 }' /proc/mounts)
for dir in "${hierarchies[@]}"; do
  mkdir /run/hierarchy
  mount --bind "$dir$CGROUP" /run/hierarchy
  umount "$dir"
  mount --bind /run/hierarchy "$dir"
  umount /run/hierarchy
  rmdir /run/hierarchy
done

source "$(dirname "$0")/cluster.sh"
source "$(dirname "$0")/pods.sh"
trap 'echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR
trap '[ $? = 0 ] || { tail -n 12 ./*.log | cut -c -400; kubectl get nodes,pods,events --request-timeout 10s; }' EXIT
manager() { XDG_RUNTIME_DIR=/run systemctl --user --no-legend "$@"; }

step 'a pod runs in a slice'
# With this directory, a user's manager has the sockets of the system's, and changes no setting of the kernel.
mkdir -p /run/systemd/system /run/units cni plugins
echo '[Unit]' >/run/units/default.target
XDG_RUNTIME_DIR=/run SYSTEMD_UNIT_PATH=/run/systemd/user.control:/run/systemd/transient:/run/units \
  start /lib/systemd/systemd --user --log-target=console
soon manager is-active default.target
ln -s "$PROGRAMS/debian/usr/lib/cni/loopback" plugins
start_containerd "$PWD/plugins" true
start "$CORACLE" up --data-dir data --kubeconfig "$KUBECONFIG" --resolv-conf '' --cni-conf-dir cni --cni-bin-dir plugins \
  --container-runtime-endpoint unix:///run/containerd/containerd.sock --cgroup-driver systemd
coracle=$!
soon kubectl get serviceaccount/default configmap/kube-root-ca.crt
run_pod limited 'exec sleep 3600' '' 'resources: {limits: {memory: 64Mi, cpu: 500m}},'
ready limited
uid=$(value pod/limited .metadata.uid)
slice=$(manager list-units --plain "*pod${uid//-/_}.slice" | cut -d ' ' -f 1)
prints '*cri-containerd-*.scope*' manager status "$slice"
limits() { manager show --property MemoryMax,MemoryLimit,CPUQuotaPerSecUSec "$slice"; }
prints 'CPUQuotaPerSecUSec=500ms*=67108864*' limits

step 'systemd keeps the limits of a resized pod'
kubectl patch pod limited --subresource resize \
  -p '{"spec": {"containers": [{"name": "main", "resources": {"requests": {"memory": "96Mi"}, "limits": {"memory": "96Mi"}}}]}}'
soon prints 100663296 memory_limit limited
manager daemon-reload
prints '*=100663296*' limits
soon prints '*container_memory_working_set_bytes{container="main",id="/coracle_*.scope"*' \
  kubectl get --raw "/api/v1/nodes/$(value nodes '.items[0].metadata.name')/proxy/metrics/cadvisor"

step 'the slices are removed'
kubectl delete pod limited --timeout 180s
soon prints '' manager list-units --state active "$slice"
prints '' find /sys/fs/cgroup -name "$slice"
kill $coracle
wait $coracle || true
"$CORACLE" reset --yes --data-dir data
soon prints '' manager list-units --state active 'coracle*'
step 'passed'
