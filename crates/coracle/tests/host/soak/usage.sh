#!/usr/bin/env bash
# Prints what a machine uses of one resource: a number, or a line for each item.
# usage: usage.sh RESOURCE KUBECONFIG
set -euo pipefail
export KUBECONFIG=$2
pids=$(grep -LxE 'bash|cat|grep|sed' /proc/[0-9]*/comm 2>/dev/null | sed 's|/comm$||' || true)

get() { coracle kubectl --server https://192.0.2.12:6443 get --raw "$1"; }
kubelet() { get "/api/v1/nodes/$HOSTNAME/proxy/$1"; }

# The least of several samples leaves out the periodic work.
live_kib() {
  for _ in $(seq 5); do
    kubelet metrics | awk '$1 == "coracle_heap_live_bytes" { print int($2 / 1024) }'
    sleep 3
  done | sort -n | sed -n 1p
}

# Of the node's main process.
anonymous_kib() { awk '$1 == "Anonymous:" { print $2 }' "/proc/$(pgrep -ox coracle)/smaps_rollup"; }

private_kib() { for pid in $pids; do cat "$pid/smaps_rollup"; done | awk '$1 == "Pss_Anon:" { sum += $2 } END { print sum }'; }

# Without the labels that have a fixed set of values, because it is chance which round first sees a conflict, for example.
# It is chance too when the resident pod first reads from the disk.
series() {
  { get /metrics && for page in '' /cadvisor /probes /resource; do kubelet "metrics$page"; done; } |
    sed -E '/^#/d; /^container_fs_.*pod="resident"/d; s/(\}|^[^{ ]+) [^}]*$/\1/; s/\b(le|code|verb|method|scope|subresource|operation|operation_type|rejected|result|system_client)="[^"]*",?//g' |
    sort -u
}

processes() { for pid in $pids; do cat "$pid/comm"; done; }
threads() { for pid in $pids; do cat "$pid"/task/*/comm 2>/dev/null || true; done; }
descriptors() { for pid in $pids; do readlink "$pid"/fd/* || true; done; }
mounts() { cat /proc/self/mountinfo; }
rules() { nft list ruleset; }
links_and_routes() { ip -brief link && ip -4 route show table all && ip netns; }
fixed_neighbors() { ip neighbor show nud permanent && bridge fdb | sed -n /dst/p; }

cgroups() {
  cd /run
  for name in coracle-????????; do find /sys/fs/cgroup/*/"$name" "/sys/fs/cgroup/$name" -type d 2>/dev/null || true; done
}

# What rotates is at another point of its cycle each time, and counts only toward the disk.
files() { find data var /run -xdev | grep -vE '^data/(store|history|backups|audit)'; }
disk_kib() { du -sxck data var /run | tail -n 1 | cut -f 1; }

"$1"
