#!/bin/sh
# Prints what a process in a container sees, one fact in a line. /view/namespaces lists the node's namespaces.
# usage: inside.sh [process]    With `process`, only what an exec may have of its own.

# The shell keeps this script open, so another process lists what it inherits.
sh -c 'for fd in /proc/$$/fd/*; do
  [ -e $fd ] || continue
  echo "descriptor ${fd##*/} $(readlink $fd | tr -d "0-9") $([ $fd -ef /dev/null ] && echo own)"
done'
for kind in cgroup ipc mnt net pid user uts; do
  if grep -qF "$(readlink /proc/self/ns/$kind)" /view/namespaces; then echo "namespace $kind node"; else echo "namespace $kind own"; fi
done
grep -E '^(Umask|Uid|Gid|Groups|Cap...|NoNewPrivs|Seccomp):' /proc/self/status | sed 's/^/process /'
echo "process oom_score_adj $(cat /proc/self/oom_score_adj)"
sed -n 's/^Max/rlimit/p' /proc/self/limits
[ $# = 0 ] || exit 0

# A mount that another covers is replaced by it. Whether a mount updates access times lazily or always is left out.
awk '{ sub(/,relatime/, "", $6); for (i = 7; $i != "-"; i++) { sub(/:.*/, "", $i); $6 = $6 "," $i }
  match($NF, /size=[0-9]+k/); line[$5] = $(i + 1) " " $6 " " substr($NF, RSTART, RLENGTH) }
  END { for (path in line) print "mount", path, line[path] }' /proc/self/mountinfo
awk '$1 in child { print "order", child[$1], "precedes its parent", $5 } { child[$2] = $5 }' /proc/self/mountinfo
cut -d' ' -f5 /proc/self/mountinfo | xargs stat -c 'mode %n %a %u:%g' 2>/dev/null
stat -c 'device %N %A %u:%g %t:%T' /dev/* | tr -d "'"
[ ! -e /tun ] || if (: <>/tun) 2>/dev/null; then echo 'device tun opens'; else echo 'device tun is refused'; fi
cd /proc/sys && grep -s . net/ipv4/ip_unprivileged_port_start net/ipv4/ping_group_range kernel/shm_rmid_forced | sed 's/^/sysctl /'
cd /sys/fs/cgroup && grep -s . devices/devices.list memory/memory.limit_in_bytes cpu/cpu.cfs_quota_us cpu/cpu.shares pids/pids.max \
  memory.max memory.oom.group cpu.max cpu.weight pids.max | sed 's/^/limit /'
echo end
