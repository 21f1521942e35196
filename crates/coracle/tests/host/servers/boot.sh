#!/usr/bin/env bash
# Boots systemd as process 1 of new namespaces, on an overlay of ./root. It cannot change the real machine: it has its own
# subtree of each cgroup hierarchy, no disks, read-only kernel settings, and none of $HOST_CAPABILITIES.
# usage: boot.sh NAME
set -euo pipefail
name=$1
mapfile -t hierarchies < <(awk '$3 ~ /^cgroup2?$/ { print $2 }' /proc/mounts)

if [ $$ != 1 ]; then
  for hierarchy in "${hierarchies[@]}"; do
    group=$hierarchy$CGROUP/$name
    if [ -d "$group" ]; then find "$group" -depth -type d -delete; fi
    mkdir "$group"
    for file in cpuset.cpus cpuset.mems; do
      if [ -e "$hierarchy/$file" ]; then tee "$hierarchy$CGROUP/$file" "$group/$file" <"$hierarchy/$file" >/dev/null; fi
    done
    if [ "$hierarchy" = /sys/fs/cgroup ]; then echo +cpu +memory +pids >"$hierarchy$CGROUP/cgroup.subtree_control"; fi
    for limit in memory.limit_in_bytes=3G memory.max=3G pids.max=2000; do
      if [ -e "$group/${limit%=*}" ]; then echo "${limit#*=}" >"$group/${limit%=*}"; fi
    done
  done
  echo $$ >"$name/parent"
  exec unshare --net --mount --uts --ipc --pid --kill-child bash "$0" "$name"
fi

root=$name/root
mount -t overlay -o "lowerdir=root,upperdir=$name/upper,workdir=$name/work" overlay "$root"
# An overlay cannot hold the upper directories of containers.
mount --bind "$name/var" "$root/var"
mount -t tmpfs -o mode=755 tmpfs "$root/run"

mount -t proc proc "$root/proc"
mount --bind "$root/proc/sys/net" "$root/proc/sys/net"
for path in sys sysrq-trigger; do
  if [ ! -e "$root/proc/$path" ]; then continue; fi
  mount --rbind "$root/proc/$path" "$root/proc/$path"
  mount -o remount,bind,ro "$root/proc/$path"
done

mount -t tmpfs -o mode=755 tmpfs "$root/dev"
mkdir "$root"/dev/{net,pts}
for device in null zero full random urandom tty net/tun; do cp -a /dev/$device "$root/dev/$device"; done
mount -t devpts -o newinstance,gid=5,ptmxmode=666 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"

mount -t sysfs sysfs "$root/sys"
mount -o remount,bind,ro "$root/sys"
arguments=()
if [ ! -e /sys/fs/cgroup/cgroup.procs ]; then
  arguments=(SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1 systemd.unified_cgroup_hierarchy=0)
  mount -t tmpfs -o mode=755 tmpfs "$root/sys/fs/cgroup"
fi
for hierarchy in "${hierarchies[@]}"; do
  mkdir -p "$root$hierarchy"
  mount --bind "$hierarchy$CGROUP/$name" "$root$hierarchy"
  echo 0 >"$root$hierarchy/cgroup.procs"
done

cd "$root"
pivot_root . mnt
umount --lazy /mnt
mount --make-rshared /
exec unshare --cgroup setpriv --bounding-set "$HOST_CAPABILITIES" --inh-caps -all \
  env -i container=test /sbin/init "${arguments[@]}"
