#!/usr/bin/env bash
# Measures the throughput of each --network backend against the same links made by hand, and what NetworkPolicies add to
# a connection. Needs root; installs its tools. Runs in namespaces of its own, and skips backends that the kernel lacks.
# The peer of `mesh` is the wireguard-go of `scripts/setup --slow`.
# usage: scripts/bench/network.sh CORACLE     ROUNDS=9 ROUND_SECONDS=1 POLICIES=5000 BACKENDS="vxlan host-gw ..."
set -euo pipefail
coracle=$(realpath "${1:?usage: $0 CORACLE}")
if [ $$ != 1 ]; then
  # shellcheck source=scripts/packages.sh
  . "$(dirname "$0")/../packages.sh"
  install_programs busybox=busybox-static
  unpack_programs iperf3=iperf3 wg=wireguard-tools
  exec unshare --net --mount --uts --pid --mount-proc --kill-child "$0" "$coracle"
fi

# shellcheck source=scripts/bench/figures.sh
. "$(dirname "$0")/figures.sh"
rounds=${ROUNDS:-9} policies=${POLICIES:-5000} connections=5000 up=
wireguard_go=$(realpath -m "$(dirname "$0")/../../target/wireguard-go/usr/bin/wireguard-go")
work=$(mktemp -d)
trap 'stop_cluster; rm -rf "$work"' EXIT
cd "$work"
export KUBECONFIG=$work/kubeconfig
for dir in /run /var/lib /var/log; do mount -t tmpfs tmpfs $dir; done
mount --make-rshared /
ip link set lo up

kubectl() { "$coracle" kubectl "$@"; }
inside() { nsenter "--net=/run/netns/$1" "${@:2}"; }
soon() {
  for _ in {1..600}; do
    if "$@" >/dev/null 2>&1; then return; fi
    sleep 0.1
  done
  echo "timed out: $*" >&2
  exit 1
}

stop_cluster() {
  if [ -z "$up" ]; then return; fi
  if kill "$up" 2>/dev/null; then wait "$up" || true; fi
  "$coracle" reset --data-dir data --yes >/dev/null 2>&1 || true
  up=
}

# Starts a cluster with a pod on each of two added nodes, and sets $client, $server and $server_ip.
start_cluster() {
  "$coracle" up --nodes 3 --node-name node-1 --network "$1" --data-dir data --resolv-conf= >up.log 2>&1 &
  up=$!
  until grep -q '^Ready after' up.log; do
    kill -0 $up 2>/dev/null || return 1
    sleep 0.1
  done
  "$coracle" build --data-dir data -t localhost/pause:1 context >/dev/null 2>&1
  for node in node-2 node-3; do
    echo '{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "'$node'", "labels": {"node": "'$node'"}}, "spec": {
      "nodeName": "'$node'", "containers": [{"name": "pause", "image": "localhost/pause:1"}]}}' >pod.json
    soon kubectl apply -f pod.json
  done
  soon find_pod node-2
  client=$netns
  soon find_pod node-3
  server=$netns server_ip=$address
}

# Sets $address and $netns.
find_pod() {
  address=$(kubectl get pod "$1" -o 'jsonpath={.status.podIP}')
  for netns in /run/netns/*; do
    netns=${netns##*/}
    if ip -n "$netns" -brief address | grep -qF " $address/32"; then return; fi
  done
  return 1
}

# Its process ends with its link. usage: start_wireguard_go NODE OTHER-NODE
start_wireguard_go() {
  for key in key1 key2; do [ -e $key ] || (umask 077 && wg genkey >$key); done
  inside "node$1" "$wireguard_go" "tunnel$1" >&2
  inside "node$1" wg set "tunnel$1" listen-port 51820 private-key "key$1" \
    peer "$(wg pubkey <"key$2")" endpoint "192.0.2.$2:51820" allowed-ips "10.1.$2.0/24"
  ip -n "node$1" link set "tunnel$1" up
}

# Two nodes on a bridge, each with a bridge and a pod, connected by plain routes or by a tunnel.
link_by_hand() {
  # In this script's namespace, br_netfilter would pass the bridge's traffic through the cluster's rules.
  ip netns add switch
  ip -n switch link add switch up type bridge
  for n in 1 2; do
    local other=$((3 - n))
    ip netns add node$n
    ip netns add pod$n
    ip -n switch link add port$n up master switch type veth peer name eth0 netns node$n
    ip -n node$n link add pods up type bridge
    ip -n node$n link add port up master pods type veth peer name eth0 netns pod$n
    ip -n node$n address add 192.0.2.$n/24 dev eth0
    ip -n node$n address add 10.1.$n.1/24 dev pods
    ip -n node$n link set eth0 up
    inside node$n sysctl -qw net.ipv4.ip_forward=1
    local mtu=1500 route=(via "192.0.2.$other") ends=(local "192.0.2.$n" remote "192.0.2.$other")
    case $1 in
      vxlan) mtu=1450 && ip -n node$n link add tunnel$n up mtu $mtu type vxlan id 1 dstport 8472 "${ends[@]}" ;;
      ipip) mtu=1480 && ip -n node$n link add tunnel$n up mtu $mtu type ipip "${ends[@]}" ;;
      mesh) mtu=1420 && start_wireguard_go $n $other ;;
    esac
    if [ $mtu != 1500 ]; then
      ip -n node$n address add 10.1.$n.0/32 dev tunnel$n
      route=(via "10.1.$other.0" dev "tunnel$n" onlink)
    fi
    ip -n node$n route add 10.1.$other.0/24 "${route[@]}"
    ip -n pod$n link set eth0 up mtu $mtu
    ip -n pod$n address add 10.1.$n.2/24 dev eth0
    ip -n pod$n route add default via 10.1.$n.1
  done
}

unlink_by_hand() {
  for n in 1 2; do ip -n node$n link delete tunnel$n 2>/dev/null || true; done
  for name in switch node1 node2 pod1 pod2; do ip netns delete $name; done
}

# Measures one TCP stream. usage: stream CLIENT-NAMESPACE SERVER-NAMESPACE SERVER-ADDRESS BACKEND [PEER]
stream() {
  soon inside "$1" busybox ping -c 1 -W 1 "$3"
  inside "$2" iperf3 --server --one-off >/dev/null &
  soon inside "$2" sh -c 'ss -ltn | grep -q :5201'
  start_clock
  # Left to the scheduler, the two ends share a core in some rounds and not in others.
  inside "$1" iperf3 --client "$3" --affinity "0,$(($(nproc) - 1))" --time "${ROUND_SECONDS:-1}" --format m >iperf.log
  stop_clock
  clocked_figure "Pod to pod, \`$4\`" "$(awk '/receiver/ { print $7 }' iperf.log)" Mbit/s "${5:-}"
  wait $!
}

# Rounds alternate between the two.
compare_throughput() {
  local peer='by hand'
  if [ "$1" = mesh ]; then peer=wireguard-go; fi
  if [ "$1" != udp ]; then link_by_hand "$1"; fi
  for ((round = 0; round < rounds; round++)); do
    stream "$client" "$server" "$server_ip" "$1"
    if [ -e /run/netns/pod1 ]; then stream pod1 pod2 10.1.2.2 "$1" "$peer"; fi
  done
  if [ -e /run/netns/pod1 ]; then unlink_by_hand; fi
}

# Measures a connection attempt to a closed port: the only part of a connection that policies see.
# usage: measure_attempts [PEER]
measure_attempts() {
  for ((round = 0; round < rounds; round++)); do
    start_clock
    # shellcheck disable=SC2016
    inside "$client" bash -c 'start=${EPOCHREALTIME/./}; for ((i = 0; i < $1; i++)); do : </dev/tcp/$0/10000; done 2>/dev/null
      echo $((${EPOCHREALTIME/./} - start))' "$server_ip" $connections >microseconds
    stop_clock
    clocked_figure "A connection attempt with $policies policies" "$(awk "BEGIN { print $(<microseconds) / $connections }")" µs "$@"
  done
}

is_refused() { { inside "$client" timeout 1 bash -c ": </dev/tcp/$server_ip/$1" 2>&1 || true; } | grep -q refused; }
is_dropped() { ! is_refused "$1"; }

# Each policy selects the server, and allows the client on a port of its own.
compare_policies() {
  measure_attempts 'no policies'
  for ((n = 0; n < policies; n++)); do
    echo '---
{"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "port-'$n'"}, "spec": {
  "podSelector": {"matchLabels": {"node": "node-3"}},
  "ingress": [{"from": [{"podSelector": {"matchLabels": {"node": "node-2"}}}], "ports": [{"port": '$((10000 + 2 * n))'}]}]}}'
  done >policies.yaml
  kubectl apply -f policies.yaml >/dev/null
  soon is_dropped 9999
  soon is_refused $((10000 + 2 * (policies - 1)))
  measure_attempts
}

mkdir context
cp "$(command -v busybox)" context/busybox
printf 'FROM scratch\nCOPY busybox /\nCMD ["/busybox", "sleep", "3600"]\n' >context/Dockerfile
for backend in ${BACKENDS:-vxlan host-gw bgp ipip mesh udp}; do
  if start_cluster "$backend"; then
    compare_throughput "$backend"
    if [ ! -e policies.yaml ]; then compare_policies; fi
  else
    echo "$backend is skipped: $(tail -n 1 up.log)" >&2
  fi
  stop_cluster
done
