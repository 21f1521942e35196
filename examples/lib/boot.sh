#!/usr/bin/env bash
# The first process of a machine, in its new namespaces. It hides the host's configuration and data.
# usage: boot.sh DIRECTORY
set -euo pipefail
cd "${1:?}"
[ $$ = 1 ] || { echo "boot.sh runs only in the namespaces that machines.sh makes" >&2 && exit 1; }

mkdir -p etc/coracle run var/lib var/log tmp
for file in passwd group nsswitch.conf protocols services os-release ld.so.cache alternatives; do
  if [ -e /etc/$file ]; then cp -RH /etc/$file etc/; fi
done
echo "127.0.0.1 localhost" >etc/hosts
touch etc/resolv.conf

# The machines share the host's cgroups, which Coracle names after the data directory. So each has another path.
cat >etc/coracle/config.yaml <<END
data-dir: $PWD/data
cni-bin-dir: $PWD/cni
resolv-conf: ""
END

for dir in etc run var/lib var/log; do mount --no-mtab --bind $dir /$dir; done
mount --make-rshared /
basename "$PWD" >/proc/sys/kernel/hostname
ip link set lo up
touch booted

# Bash reaps orphans while it waits.
sleep infinity &
wait
