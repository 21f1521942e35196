#!/usr/bin/env bash
# Runs a command on a machine made of namespaces, with the address $ADDRESS and the cgroup $CGROUP. It leaves nothing behind.
set -euo pipefail

if [ $$ != 1 ]; then
  export CGROUP=/upstream-test-$$ ADDRESS=192.0.2.10
  mapfile -t groups < <(awk -v "name=$CGROUP" '$3 ~ /^cgroup2?$/ { print $2 name }' /proc/mounts)
  mkdir -p "${groups[@]}"
  trap 'find "${groups[@]}" -depth -type d -delete' EXIT
  timeout --signal KILL --foreground "${SECONDS_MAX:-900}" unshare --net --uts --ipc --pid --mount-proc --kill-child "$0" "$@"
  exit
fi

# The kubelet, containerd and CNI plugins write here regardless of their configuration.
for dir in /run /var/lib /var/log; do mount -t tmpfs tmpfs $dir; done
# shellcheck source=crates/testing/testkit/src/private-cni.sh
. "$(dirname "$0")/../../../../testing/testkit/src/private-cni.sh"
# The kubelet sets these kernel-wide sysctls, so it gets copies.
for setting in /proc/sys/{vm/{overcommit_memory,panic_on_oom},kernel/{panic,panic_on_oops,keys/root_max{keys,bytes}}}; do
  cat "$setting" >"/run/${setting##*/}"
  mount --bind "/run/${setting##*/}" "$setting"
done
mount --make-rshared /
ip link set lo up
ip link add eth0 up type bridge
ip address add "$ADDRESS/24" dev eth0
ip route add default via 192.0.2.1
unset HTTP_PROXY HTTPS_PROXY http_proxy https_proxy
HOME=$PWD "$@"
