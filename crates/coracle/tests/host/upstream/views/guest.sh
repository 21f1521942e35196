#!/bin/sh
# Prepares a guest as isolated.sh prepares a host, and runs record.sh.
set -eu
export CORACLE=/bin/coracle CGROUP=/theirs ADDRESS=10.0.2.15 IN_GUEST=1 WAIT_SECONDS=600 POLL_SECONDS=5
# The kubelet needs the `mount` of util-linux.
PATH=/usr/bin:$PATH
mkdir -p /var/lib /var/log /sys/fs/cgroup$CGROUP
[ -e /var/run ] || ln -s /run /var/run
touch /etc/hosts /etc/resolv.conf /etc/passwd /etc/group
sed 's/[a-z]\+/+&/g' /sys/fs/cgroup/cgroup.controllers >/sys/fs/cgroup/cgroup.subtree_control
mount --make-rshared /
modprobe tun
modprobe overlay
# As in containerd's service unit.
ulimit -u unlimited
cd /root
exec sh /views/record.sh
