#!/usr/bin/env bash
# Runs `kubeadm` with the given arguments on a test machine, and starts the kubelet as its systemd unit would.
set -euo pipefail
PATH=$PROGRAMS/conda-forge/bin:$PROGRAMS/debian/usr/bin:$PROGRAMS/debian/usr/sbin:$PATH

# The machine removes the cgroups that have the name of a directory /run/coracle-*.
cgroup=coracle-kubeadm-$TEST_PID
mkdir "/run/$cgroup"
awk -v "name=$cgroup" '$3 ~ /^cgroup2?$/ { print $2 "/" name }' /proc/mounts | xargs mkdir -p
mkdir etc work cni
mount -t overlay overlay -o lowerdir=/etc,upperdir=etc,workdir=work /etc
# The kubelet sets these kernel-wide sysctls, so it gets copies.
for setting in /proc/sys/{vm/{overcommit_memory,panic_on_oom},kernel/{panic,panic_on_oops,keys/root_max{keys,bytes}}}; do
  cat "$setting" >"/run/${setting##*/}"
  mount --bind "/run/${setting##*/}" "$setting"
done

echo '{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp",
  "ipam": {"type": "host-local", "subnet": "10.244.1.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}' >cni/pods.conflist
cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$IMAGE"
restrict_oom_score_adj = true
disable_apparmor = true
containerd = { snapshotter = "native" }
cni = { bin_dir = "$PROGRAMS/debian/usr/lib/cni", conf_dir = "$PWD/cni" }
END
containerd --config containerd.toml >containerd.log 2>&1 &
tar -cf image.tar -C image blobs index.json oci-layout
until ctr --namespace k8s.io images import --snapshotter native --base-name "${IMAGE%:*}" image.tar; do sleep 0.5; done

kubeadm "$@" --ignore-preflight-errors=all &
kubeadm=$!
until [ -s /var/lib/kubelet/kubeadm-flags.env ] && [ -s /var/lib/kubelet/config.yaml ]; do
  kill -0 $kubeadm
  sleep 0.2
done
kubelet --config /var/lib/kubelet/config.yaml --kubeconfig /etc/kubernetes/kubelet.conf \
  --bootstrap-kubeconfig /etc/kubernetes/bootstrap-kubelet.conf --cgroup-driver cgroupfs --cgroup-root "/$cgroup" \
  --fail-cgroupv1=false --fail-swap-on=false --eviction-hard 'memory.available<1Mi' --make-iptables-util-chains=false \
  --resolv-conf '' --volume-plugin-dir /run/flex >kubelet.log 2>&1 &
wait $kubeadm || tail -n 8 kubelet.log
wait
