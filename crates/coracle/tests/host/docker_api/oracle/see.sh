#!/bin/sh
# Prints what a container sees, on each topic that is named. A path stands for its mount and its files.
for topic; do
    case $topic in
        env) env | sort ;;
        user) id -u; id -g; id -G | tr ' ' '\n' | sort -u; pwd; umask ;;
        names) cat /etc/hostname /proc/sys/kernel/hostname /proc/sys/kernel/domainname ;;
        hosts) sort /etc/hosts ;;
        dns) grep '^[a-z]' /etc/resolv.conf | sort ;;
        network) ip -o -4 address | awk '{ print $2, $4 }'; ip route; cat /sys/class/net/*/mtu ;;
        rights) grep -E '^(Cap|NoNewPrivs|Seccomp:)' /proc/self/status ;;
        files) stat -c '%N %F %a %u:%g' /.dockerenv /* /etc/* /dev/* ;;
        mounts) awk '$2 !~ /cgroup\/./ { print $2, substr($4, 1, 2) }' /proc/mounts | sort ;;
        limits)
            cd /sys/fs/cgroup
            grep -s . memory/memory.limit_in_bytes memory/memory.memsw.limit_in_bytes cpu/cpu.cfs_quota_us cpu/cpu.cfs_period_us \
                cpu/cpu.shares cpuset/cpuset.cpus pids/pids.max memory.max memory.swap.max cpu.max cpuset.cpus pids.max
            ;;
        /*) awk -v path="$topic" '$2 == path { print $3, $4 }' /proc/mounts
            find "$topic" -exec stat -c '%N %F %a %u:%g' {} + | sort ;;
    esac | sed "s|^|$topic: |"
done
