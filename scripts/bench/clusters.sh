# shellcheck shell=bash disable=SC2154 # namespaces.sh sets $coracle and $work, and the benchmark $tools
# Sourced after machine.sh. Installs and starts a whole cluster with the images in image.tar: Coracle on the machine `ours`, or
# upstream's components on the machine `theirs`.
version=$(kubelet --version | grep -oP 'v\K[0-9.]+')
upstream_name() { echo "Kubernetes $version, $(containerd_name)"; }
kubectl() { "$coracle" kubectl --server https://198.51.100.3:6443 "$@"; }

install_ours() {
  # kubectl must not share the pages of this executable. Like upstream's, it is not on the machine's own disk.
  cp "$coracle" ./coracle
  inside ./coracle image load image.tar --data-dir ours/data >/dev/null
  executables=(./coracle)
  export KUBECONFIG=$work/ours/kubeconfig
}

# usage: start_ours [FLAG]...
start_ours() {
  inside ./coracle init --foreground --data-dir ours/data --kubeconfig ours/kubeconfig --control-plane-endpoint 198.51.100.3 \
    --resolv-conf= "$@" >coracle.log 2>&1 &
}

install_theirs() {
  local flags=(--cert-dir "$work/theirs/pki" --apiserver-advertise-address 198.51.100.3 --kubernetes-version "$version")
  install_upstream_node
  inside kubeadm init phase certs all "${flags[@]}" >/dev/null
  inside kubeadm init phase kubeconfig all --kubeconfig-dir "$work/theirs" "${flags[@]}" >/dev/null
  executables=("$tools"/etcd/usr/bin/etcd "$tools"/conda-forge/bin/kube* "$tools"/containerd/usr/bin/containerd*)
  export KUBECONFIG=$work/theirs/super-admin.conf
}

# Each program starts when the program that it calls is serving, so that none waits to try again.
start_theirs() {
  local pki=theirs/pki
  inside etcd --data-dir theirs/etcd >etcd.log 2>&1 &
  start_containerd
  wait_for 60 inside curl -f http://127.0.0.1:2379/health

  inside kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 198.51.100.3 --service-cluster-ip-range 10.96.0.0/12 \
    --tls-cert-file $pki/apiserver.crt --tls-private-key-file $pki/apiserver.key --client-ca-file $pki/ca.crt \
    --service-account-key-file $pki/sa.pub --service-account-signing-key-file $pki/sa.key --service-account-issuer https://bench \
    --authorization-mode Node,RBAC --enable-admission-plugins NodeRestriction >kube-apiserver.log 2>&1 &
  soon kubectl get --raw /readyz

  # With an election, both would wait after a reboot until their own Leases expire.
  inside kube-controller-manager --kubeconfig theirs/controller-manager.conf --use-service-account-credentials --leader-elect=false \
    --root-ca-file $pki/ca.crt --service-account-private-key-file $pki/sa.key --flex-volume-plugin-dir /run/flex >manager.log 2>&1 &
  inside kube-scheduler --kubeconfig theirs/scheduler.conf --leader-elect=false >kube-scheduler.log 2>&1 &
  start_upstream_node theirs/kubelet.conf theirs/super-admin.conf
}

# Polls slowly enough to leave the CPU to the cluster. usage: soon COMMAND...
soon() { wait_for 300 or_pause "$@" || { tail -n 5 ./*.log >&2 && return 1; }; }
or_pause() { "$@" || { sleep 0.1 && return 1; }; }

# No program is in the page cache afterwards. usage: reboot SIDE
reboot() {
  power_off
  sync
  evict "${executables[@]}"
  boot "$1" 3
}

# usage: remove_cluster SIDE
remove_cluster() {
  reboot "$1"
  if [ "$1" = ours ]; then inside ./coracle reset --yes --data-dir ours/data >/dev/null; fi
  power_off
}
