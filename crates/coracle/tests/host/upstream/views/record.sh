#!/bin/sh
# Runs the same pods and containers on Coracle and on upstream's kubelet, containerd and dockerd, and writes what they see
# to the files `ours` and `theirs`. Run it with isolated.sh or in a guest, in a directory with the OCI layout `image`.
set -eu
here=$(dirname "$0")
image=images.test/busybox:1.0
PATH=$PROGRAMS/conda-forge/bin:$PROGRAMS/debian/usr/bin:$PROGRAMS/debian/usr/sbin:$PROGRAMS/dockerd/usr/sbin:$PROGRAMS/docker-cli/usr/bin:$PATH
export KUBECONFIG="$PWD/admin.conf" DOCKER_HOST=unix:///run/dockerd.sock

kubectl() { "$CORACLE" kubectl "$@"; }
soon() {
  end=$(($(date +%s) + ${WAIT_SECONDS:-180}))
  until "$@" >last.log 2>&1; do
    [ "$(date +%s)" -lt $end ] || { echo "gave up waiting for: $*" && return 1; }
    sleep "${POLL_SECONDS:-1}"
  done
}
# usage: note SUBJECT <LINES
note() { tr -d '\r' | sed "s|^|$1: |" >>"$side"; }
finish() {
  [ "$1" = 0 ] || { tail -n 8 ./*.log | cut -c -400; kubectl get pods,events -A; } || true
  kill "$coracle" && wait "$coracle"
  "$CORACLE" reset --keep-engine=false --yes --data-dir data
}

mkdir view host plugins ours.d theirs.d
cp "$here/inside.sh" view
for file in /proc/self/ns/*; do readlink "$file"; done >view/namespaces
mknod -m 666 tun c 10 200
mkdir host/below
mount -t tmpfs -o size=1m tmpfs host/below

# On both sides, the last plugin records its variables and the keys of its input, which Go reads in either case.
for name in loopback ptp host-local; do ln -s "$PROGRAMS/debian/usr/lib/cni/$name" plugins; done
cat >plugins/spy <<END
#!/bin/sh
[ "\$CNI_COMMAND" = ADD ] || exit 0
file=$PWD/\$(echo "\$CNI_ARGS" | sed 's/.*K8S_POD_UID=//; s/;.*//').cni
{ env | grep ^CNI_ | sed 's/^CNI_ARGS=//' | tr ';' '\n'; tee "\$file.json" | tr A-Z a-z | grep -o '"[a-z./-]*":'; } >"\$file"
echo '{"cniVersion": "1.0.0", "interfaces": [{"name": "eth0"}], "ips": [{"interface": 0,' \$(grep -o '"address": *"[^"]*"' "\$file.json") '}]}'
END
chmod +x plugins/spy
spy='{"type": "spy", "capabilities": {"io.kubernetes.cri.pod-annotations": true, "portMappings": true, "dns": true}}'
list() { echo "{\"cniVersion\": \"1.0.0\", \"name\": \"pods\", \"plugins\": [$1, $spy]}"; }
list '{"type": "coracle"}' >ours.d/10-coracle-chain.conflist
list '{"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.99.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}' >theirs.d/10.conflist

# The limit of containerd's service unit, as far as this machine allows it.
ulimit -n 1048576 2>/dev/null || ulimit -n "$(ulimit -Hn)"
ulimit -c "$(ulimit -Hc)"
"$CORACLE" image load image --name $image --data-dir data
"$CORACLE" up --data-dir data --kubeconfig "$KUBECONFIG" --node-name ours --resolv-conf '' \
  --cni-chain --cni-conf-dir ours.d --cni-bin-dir plugins >coracle.log 2>&1 &
coracle=$!
trap 'finish $?' EXIT

# The two `enable_` settings are the defaults of containerd 2.
cat >containerd.toml <<END
version = 2
root = "$PWD/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
# An exec fails if the shim does not report the task's state in time, and the default of 2 s is short for a busy guest.
[timeouts]
"io.containerd.timeout.task.state" = "2m"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$image"
restrict_oom_score_adj = $(if (echo -998 >/proc/self/oom_score_adj) 2>/dev/null; then echo false; else echo true; fi)
disable_apparmor = true
enable_unprivileged_ports = true
enable_unprivileged_icmp = true
cni = { bin_dir = "$PWD/plugins", conf_dir = "$PWD/theirs.d" }
END
containerd --config containerd.toml >containerd.log 2>&1 &
tar -cf image.tar -C image blobs index.json oci-layout
soon ctr --namespace k8s.io images import --base-name "${image%:*}" image.tar
soon grep 'Ready after' coracle.log

cat >kubelet.yaml <<END
---
{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, port: 10260, healthzPort: 0, cgroupRoot: $CGROUP,
 authentication: {x509: {clientCAFile: $PWD/data/pki/ca.crt}}, failCgroupV1: false, failSwapOn: false, resolvConf: '', clusterDNS: [10.96.0.10],
 evictionHard: {memory.available: 100Mi}, imageGCHighThresholdPercent: 100, makeIPTablesUtilChains: false, volumePluginDir: /run/flex, podLogsDir: $PWD/logs}
END
kubelet --config kubelet.yaml --hostname-override theirs --node-ip "$ADDRESS" --kubeconfig "$KUBECONFIG" --root-dir "$PWD/kubelet" >kubelet.log 2>&1 &
kubelet=$!
soon kubectl get node theirs
for side in ours theirs; do
  sed "s|RUN|image: '$image', command: [sh, -c, 'sh /view/inside.sh; exec sleep 3600']|; s|VIEW|{name: view, mountPath: /view}|
    s|SIDE|$side|g; s|WORK|$PWD|" "$here/pods.yaml" | kubectl create -f -
done

has_ended() { kubectl -n "$side" logs "$1" -c "$2" >output && grep -q '^end' output; }
has_series() {
  kubectl get --raw "/api/v1/nodes/$side/proxy/metrics/cadvisor" >metrics
  grep -E '^container_(memory_working_set_bytes|network_receive_bytes_total)' metrics | grep -E "id=\"/\"|namespace=\"$side\",pod=\"restricted\"" |
    grep -E 'memory|"eth0"' >output && grep 'container="main"' output && grep 'network.*restricted' output
}
for side in ours theirs; do
  for name in plain/mounts plain/privileged plain/terminal restricted/main host/main; do
    soon has_ended "${name%/*}" "${name#*/}"
    note "pod $name" <output
    kubectl -n $side exec "${name%/*}" -c "${name#*/}" -- sh /view/inside.sh process >output
    note "exec $name" <output
  done

  for pod in plain restricted host; do
    uid=$(kubectl -n $side get pod $pod -o 'jsonpath={.metadata.uid}')
    # How many cgroups of the pod have a process, and in how many network namespaces those are.
    grep -s "pod$uid/" /proc/[0-9]*/cgroup >output || true
    grep -o '/kubepods/.*' output | sort -u | sed 's|[0-9a-f]\{64\}|ID|' | uniq -c | note "cgroups $pod"
    cut -d/ -f3 output | uniq | while read -r pid; do readlink "/proc/$pid/ns/net" || true; done | sort -u | wc -l | note "networks $pod"
    [ $pod = host ] || sed "s|netns/.*|netns/NAME|; s|=$side|=SIDE|" "$uid.cni" | note "plugin $pod"
  done
  soon has_series
  sed 's/} .*/}/; s/\(,interface="eth0"\)\(.*\)}/\2\1}/; s/id="[^"]*kubepods/id="/; s/image="[^"][^"]*"/image=SET/; s/"'$side'"/SIDE/' output | note metrics
done
kill $kubelet

echo '{}' >daemon.json
dockerd --config-file daemon.json --containerd /run/containerd/containerd.sock --data-root "$PWD/docker" --host $DOCKER_HOST --group 0 \
  --cgroup-parent "$CGROUP/docker" --exec-opt native.cgroupdriver=cgroupfs --default-cgroupns-mode private \
  --bridge none --iptables=false --userland-proxy=false >dockerd.log 2>&1 &
soon docker import "$(ls -S image/blobs/sha256/* | head -n 1)" $image

# usage: run NAME FLAG...
run() {
  name=$1
  shift
  set -- --rm --pull never --network none -v "$PWD/view:/view" "$@" $image sh /view/inside.sh
  "$CORACLE" run --data-dir data "$@" >ours.out
  docker run "$@" >theirs.out
  for side in ours theirs; do note "run $name" <$side.out; done
}
run mounts -v "$PWD/host:/host" -v "$PWD/host:/read-only:ro" -v "$PWD/host:/slave:rslave" -v "$PWD/host:/shared:rshared" \
  -v "$PWD/tun:/tun" -v named:/named --tmpfs /memory:size=1m --shm-size 2m --device /dev/zero:/dev/given
run restricted --read-only --user 5:6 --group-add 7 --cap-drop ALL --security-opt no-new-privileges --memory 64m --cpus 0.5 \
  --pids-limit 50 --ulimit nofile=100:200 --sysctl kernel.shm_rmid_forced=1
run unconfined --tty --cap-add NET_ADMIN --security-opt seccomp=unconfined --security-opt systempaths=unconfined
run host --pid host --ipc host --uts host --cgroupns host
# dockerd asks for all capabilities, which only a guest is sure to have.
[ -z "${IN_GUEST:-}" ] || run privileged --privileged
