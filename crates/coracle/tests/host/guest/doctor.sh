#!/bin/sh
# Breaks the machine, pastes the command that `doctor` prints, and checks that the finding is gone.
set -eu

finding() { { coracle doctor || true; } | grep -F -- "$1"; }

# usage: pastes PART_OF_THE_FINDING
pastes() {
  remedy=$(finding "$1" | cut -d '`' -f 2)
  [ -n "$remedy" ] || { echo "no finding has $1" && exit 1; }
  sh -e -c "$remedy"
  if finding "$1"; then exit 1; fi
}

for name in max_user_instances max_user_watches; do
  sysctl -w "fs.inotify.$name=100"
  pastes "fs.inotify.$name is"
done

umount -l /sys/fs/cgroup
pastes 'no cgroup hierarchy is mounted'
