#!/bin/bash
# A CNI plugin that, like Calico, takes an address of the pod network without regard to the Node's pod CIDR.
set -u
cat >/dev/null
if [ "$CNI_COMMAND" = ADD ]; then
  nsenter --net="$CNI_NETNS" sh -c 'ip link add eth0 up type veth peer name peer0; ip address add 10.244.171.9/32 dev eth0'
  echo '{"cniVersion": "0.3.1", "ips": [{"version": "4", "address": "10.244.171.9/32"}]}'
fi
