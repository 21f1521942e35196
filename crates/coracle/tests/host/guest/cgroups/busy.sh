# Lets the containers whose cgroups the arguments name spin for a while, and prints the microseconds of CPU that each got.
set -eu
signal() { for cgroup; do
  read -r pid <"$cgroup/cgroup.procs"
  kill -USR1 "$pid"
done; }
used() { for cgroup; do
  read -r _ time <"$cgroup/cpu.stat"
  echo "$time"
done; }

signal "$@"
sleep 2
used "$@" >/run/before
sleep 15
used "$@" >/run/after
signal "$@"
paste /run/before /run/after | awk '{ print $2 - $1 }'
