#!/usr/bin/env bash
# Compares Coracle's DNS with CoreDNS. Both follow one API server and forward to one server. The arguments go to names.py.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
source "$here/../cluster.sh"
trap '[ $? = 0 ] || tail -n 4 ./*.log | cut -c -400' EXIT

for host in 21 53; do ip address add "192.0.2.$host/24" dev eth0; done
# CoreDNS takes all addresses of its network namespace for its own.
ip netns add pod
ip link add pod master eth0 up type veth peer name eth0 netns pod
ip -netns pod address add 192.0.2.22/24 dev eth0
ip -netns pod link set eth0 up
# The clients read these files.
mkdir /run/etc /run/etc.work
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/etc.work /etc
rm -f /etc/resolv.conf /etc/nsswitch.conf
echo 'hosts: dns' >/etc/nsswitch.conf
printf 'nameserver 192.0.2.53\nsearch corp.test\n' | tee /etc/resolv.conf >upstream.conf

echo tester,tester,tester,system:masters >tokens.csv
start "$CORACLE" up --no-node --no-scheduler --no-controllers --disable dns --data-dir data --kubeconfig "$KUBECONFIG" \
  --listen 0.0.0.0:6443 --token-auth-file tokens.csv --service-cidr 10.96.0.0/16,fd00:96::/112 \
  --pod-cidr 10.244.0.0/24,fd00:244::/64
soon kubectl get --raw /readyz

start "$CORACLE" dns --kubeconfig "$KUBECONFIG" --hostname-override node --bind-address 192.0.2.21 --resolv-conf upstream.conf
sed "s/127.0.0.1/$ADDRESS/" "$KUBECONFIG" >coredns.conf
KUBECONFIG=coredns.conf nsenter --net=/run/netns/pod coredns -conf "$here/Corefile" >coredns.log 2>&1 &

"$PROGRAMS/python/bin/python" -B "$here/names.py" "$@"
