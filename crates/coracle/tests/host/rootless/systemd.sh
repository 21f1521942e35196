#!/usr/bin/env bash
# A user's cluster and containers under that user's systemd, on cgroup v2. Run it with isolated.sh.
# usage: systemd.sh BINARY MANUAL_PAGE, in a directory with the OCI layout `busybox`
set -Eeuo pipefail
if [ $# = 2 ]; then
  echo $$ >"$(awk '$3 == "cgroup2" { print $2; exit }' /proc/mounts)$CGROUP/cgroup.procs"
  exec unshare --cgroup "$0" "$@" entered
fi
# shellcheck source=crates/coracle/tests/host/laptop/prelude.sh
. "$(dirname "$0")/../laptop/prelude.sh"
umount --recursive --lazy /sys/fs/cgroup
mount -t cgroup2 cgroup2 /sys/fs/cgroup
# A user's container can mount /proc only if one mount shows all of it.
mkdir proc
mount -t proc proc proc
coracle=$1 subordinate='' path=:/usr/bin:/bin bash -eu "$(dirname "$0")/user.sh"

manager=/sys/fs/cgroup/user.slice/user-1234.slice/user@1234.service
units=home/.config/systemd/user
mkdir -p $manager/terminal $units /run/systemd/system /run/user/1234 /var/lib/systemd/linger
printf '[Socket]\nListenStream=%%t/bus\n' >$units/dbus.socket
printf '[Service]\nExecStart=/usr/bin/dbus-daemon --session --address=systemd: --nofork --systemd-activation\n' >$units/dbus.service
printf '[Unit]\nWants=dbus.socket\n' >$units/default.target
sed -n "/^\[Unit\]/,/^WantedBy/ { s|/usr/local/bin|$PWD/bin|; p }" "$2" >$units/dev.service
chown -R 1234:1234 home busybox $manager /run/user/1234

# usage: in_cgroup DIR COMMAND...
in_cgroup() { (echo 0 >"$1/cgroup.procs" && exec ./as-ada env XDG_RUNTIME_DIR=/run/user/1234 "${@:2}"); }
ada() { in_cgroup $manager/terminal "$@"; }
in_cgroup $manager /lib/systemd/systemd --user --log-target=console &
eventually ada systemctl --user is-active dbus.socket

# The container's second process must get no signal, and its first one only its stop signal.
ada coracle load -i ../busybox
ada coracle run -d --stop-signal USR1 -v "$PWD/home:/out" busybox:1 sh -c '
  (trap "echo child >>/out/signals" TERM; touch /out/started; while :; do sleep 0.1; done) &
  trap "echo TERM >>/out/signals" TERM; trap "sleep 1; echo USR1 >>/out/signals; exit" USR1; while :; do wait; done'

says 'loginctl enable-linger ada' ada coracle up --name dev --detach --no-node
ada coracle cluster rm dev
touch /var/lib/systemd/linger/ada
[[ $(ada coracle up --name dev --detach --no-node 2>&1) != *linger* ]]
ada coracle cluster rm dev

# The manual's unit keeps its process, and the pods are in the cgroup namespace all the same.
ada systemctl --user start dev
main=$(ada systemctl --user show --property MainPID --value dev)
says /dev.service grep ^0:: "/proc/$main/cgroup"
eventually ada coracle kubectl run app --image busybox:1 --privileged -- sh -c 'trap exit TERM; sleep 999 & wait'
eventually says 0::/coracle- ada coracle kubectl exec app -- cat /proc/1/cgroup
pod=$(pgrep -f '^sleep 999')
ada systemctl --user restart dev
says "$pod" pgrep -f '^sleep 999'
eventually ada coracle kubectl exec app -- true

[ -e home/started ]
ada systemctl --user exit
eventually exits 1 '' pgrep -U 1234 -r D,R,S
[ "$(cat home/signals)" = USR1 ]
