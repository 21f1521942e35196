#!/bin/sh
# Configures eth0 with the address on the kernel command line.
ip link set lo up
modprobe virtio_net
if [ -e /sys/class/net/eth0 ]; then
  ip link set eth0 up
  ip address add "$(sed 's/.*guest_address=\([0-9.]*\).*/\1/' /proc/cmdline)/24" dev eth0
  ip route add default via 10.0.2.2
fi
