# shellcheck shell=bash disable=SC2154 # namespaces.sh sets $work, and the benchmark $tools and $image
# Sourced after namespaces.sh. Makes machines of namespaces, which reach the script at 198.51.100.1, and runs upstream's node on the
# machine `theirs`.
if [ ! -d "$tools/containerd" ]; then
  echo "upstream's node needs the containerd of scripts/setup --slow" >&2
  exit 1
fi
PATH=$tools/containerd/usr/bin:$tools/etcd/usr/bin:$tools/conda-forge/bin:$tools/debian/usr/bin:$tools/debian/usr/sbin:$PATH
init='' cgroup=coracle-bench-$RANDOM
mapfile -t cgroup_dirs < <(awk -v "name=$cgroup" '$3 ~ /^cgroup2?$/ { print $2 "/" name }' /proc/mounts)
ip link add switch up type bridge
ip address add 198.51.100.1/24 dev switch

# Starts a machine, and sets $init to its first process. The directory NAME is its disk. usage: boot NAME NUMBER
boot() {
  mkdir -p "$1"/{lib,log}
  rm -f "$1/up"
  cat /proc/sys/kernel/random/uuid >"$1/boot_id"
  unshare --net --mount --uts --pid --mount-proc --kill-child sh -ec \
    "hostname $1; mount -t tmpfs tmpfs /run; for dir in lib log; do mount --bind $1/\$dir /var/\$dir; done
     mount --bind $1/boot_id /proc/sys/kernel/random/boot_id; mount --make-rshared /; touch $1/up
     while :; do sleep 3600; done" 2>"$1/boot.log" &
  wait_for 10 test -e "$1/up"
  init=$(pgrep -P $!)
  ip link add port up master switch type veth peer name eth0 netns "$init"
  ip neighbour flush dev switch
  inside sh -c "ip link set lo up; ip link set eth0 up; ip address add 198.51.100.$2/24 dev eth0; ip route add default via 198.51.100.1"
}
inside() { nsenter --target "$init" --net --mount --uts --pid --wd "$@"; }

power_off() {
  if [ -z "$init" ]; then return; fi
  ip link delete port
  kill -KILL "$init"
  wait_for 60 test ! -e "/proc/$init"
  init=

  # The kubelet would wait for seconds on each cgroup of a former container.
  for dir in "${cgroup_dirs[@]}"; do [ ! -d "$dir" ] || wait_for 30 find "$dir" -depth -type d -delete; done
}
trap 'power_off; clean_up' EXIT

# Prints a file in /proc of each process of the machine, except the programs of pods. usage: of_processes FILE
of_processes() {
  local dir name
  for dir in "/proc/$init/root/proc"/[0-9]*; do
    if read -r name <"$dir/comm" && [[ $name != @(busybox|operator|sleep) ]]; then cat "$dir/$1" || true; fi
  done 2>/dev/null
}

# Prints their Pss in MB.
memory() { of_processes smaps_rollup | awk '/^Pss:/ { sum += $2 } END { print sum * 1024 / 1e6 }'; }

# Writes the configuration of upstream's node, and gives its containerd the images in image.tar.
install_upstream_node() {
  mkdir -p theirs/cni
  echo '{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "isGateway": true,
  "ipam": {"type": "host-local", "subnet": "10.244.9.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}' >theirs/cni/pods.conflist
  cat >theirs/containerd.toml <<END
version = 2
root = "$work/theirs/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$image"
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "$tools/debian/usr/lib/cni", conf_dir = "$work/theirs/cni" }
END
  cat >theirs/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
cgroupRoot: /$cgroup
failCgroupV1: false
failSwapOn: false
resolvConf: ""
clusterDNS: [10.96.0.10]
volumePluginDir: /run/flex
evictionHard: {memory.available: 1Mi}
END
  start_containerd
  inside ctr --namespace k8s.io images import image.tar >/dev/null
  inside pkill -x containerd
  wait $!
}

start_containerd() {
  inside containerd --config theirs/containerd.toml >containerd.log 2>&1 &
  wait_for 60 inside test -S /run/containerd/containerd.sock
}

# Needs containerd. usage: start_upstream_node KUBECONFIG-OF-THE-KUBELET KUBECONFIG-OF-THE-PROXY
start_upstream_node() {
  local setting
  mkdir "${cgroup_dirs[@]}"
  # The kubelet sets these kernel-wide sysctls, so it gets copies.
  for setting in /proc/sys/{vm/{overcommit_memory,panic_on_oom},kernel/{panic,panic_on_oops,keys/root_max{keys,bytes}}}; do
    inside sh -c "cat $setting >/run/${setting##*/}; mount --bind /run/${setting##*/} $setting"
  done

  inside kubelet --config theirs/kubelet.yaml --kubeconfig "$1" --node-ip 198.51.100.3 >kubelet.log 2>&1 &
  inside kube-proxy --kubeconfig "$2" --proxy-mode nftables --conntrack-max-per-core 0 --oom-score-adj 0 \
    --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0 >kube-proxy.log 2>&1 &
}
