load
health() { field "$1" .State.Health.Status; }
past_events() { c events --since 0 --until 0s --format '{{.Action}}' "$@" | xargs; }

# The image's health check runs, and flags override its parts.
printf 'FROM busybox\nHEALTHCHECK --interval=1h --retries=1 CMD cat /tmp/ready\n' | c build -q -t checked -
c run -d --name checked --health-interval 200ms --health-start-period 1h --health-start-interval 200ms checked sleep 600
eventually 'No such file' field checked '(index .State.Health.Log 0).Output'
exits 0 'health: starting' c ps
c exec checked touch /tmp/ready
eventually '^healthy$' health checked
prints checked c ps -f health=healthy --format '{{.Names}}'
c exec checked rm /tmp/ready
eventually '^unhealthy$' health checked
c rm -f checked
prints 'create start health_status: healthy health_status: unhealthy kill die destroy' past_events -f container=checked
c run -d --name slow --health-cmd 'sleep 600' --health-timeout 100ms --health-interval 500ms --health-retries 1 checked sleep 600
eventually 'exceeded timeout \(100ms\)' field slow 'json .State.Health'
c run -d --name unchecked --no-healthcheck checked sleep 600
prints unchecked c ps -f health=none --format '{{.Names}}'
c rm -f slow unchecked

# Events can be followed.
"$CORACLE" events --data-dir "$DATA" --since 0 -f type=volume --format '{{.Action}} {{.Actor.ID}}' > followed &
follower=$!
c volume create first
eventually 'create first' cat followed
c volume rm first
eventually 'destroy first' cat followed
kill $follower

# An init forwards signals, reaps orphans, and has no more privileges than the program.
exits 7 '' c run --rm --init busybox sh -c 'exit 7'
exits 127 'not found' c run --rm --init busybox missing
c run -d --name init --init -u 1000 busybox sleep 600
c exec init sh -c 'sleep 0.1 & exit'
eventually '^2$' bash -c "'$CORACLE' exec --data-dir '$DATA' init ps -o comm | grep -cE 'init|sleep'"
exits 0 'Uid:.1000.*CapEff:.0{16}.*Seccomp:.2' c exec init cat /proc/1/status
c stop -t 600 init
prints 143 c wait init

# Limits change at once and last.
c run -d --name limited -m 64m --ulimit nofile=64:128 busybox sleep 600
prints $'64\n128' c exec limited sh -c 'ulimit -Sn; ulimit -Hn'
memory() { c exec limited sh -c 'cat /sys/fs/cgroup/memory.max || cat /sys/fs/cgroup/memory/memory.limit_in_bytes' 2> /dev/null; }
c update -m 32m limited
prints $((32 << 20)) memory
exits 1 'not available' c update -m 48m --cpuset-cpus 9999 limited
prints $((32 << 20)) memory
c restart -t 0 limited
prints $((32 << 20)) memory
c rm -f init limited

# A reboot kills all monitors and changes the boot's ID.
for name in no always unless-stopped on-failure; do c run -d --name $name --restart $name busybox sleep 600; done
for name in always unless-stopped; do c run -d --name stopped-$name busybox sleep 600 && c update --restart $name stopped-$name; done
c stop -t 0 stopped-always stopped-unless-stopped
prints '' c system restore
for id in $(c ps -q --no-trunc); do
    pid=$(field "$id" .State.Pid)
    kill -KILL "$(grep -la "container-monito[r].*$id" /proc/[0-9]*/cmdline 2> /dev/null | cut -d/ -f3)"
    eventually 'No such file' ls "/proc/$pid"
done
sed -i 's/"boot_id":"/&earlier/' "$DATA"/engine/containers/*/status.json
prints $'always\nunless-stopped\non-failure\nstopped-always' c system restore
prints '' c system restore

# The unit for hosts without a node runs that command. A script stands in for systemctl.
exits 1 'does not run systemd' "$CORACLE" service install-restarts --data-dir "$DATA"
mkdir -p /run/systemd/system
for dir in /etc/systemd/system /usr/local/bin; do mount -t tmpfs tmpfs $dir; done
printf '#!/bin/sh\necho "$@" >> %s/calls\n' "$PWD" > /usr/local/bin/systemctl
chmod +x /usr/local/bin/systemctl
unit=/etc/systemd/system/coracle-containers.service
exits 0 'after a reboot.*install-restarts' c create --name warned --restart unless-stopped busybox true
PATH=/usr/local/bin:$PATH "$CORACLE" service install-restarts --data-dir "$DATA"
exits 0 '^[0-9a-f]{64}$' c create --name quiet --restart unless-stopped busybox true
c rm warned quiet
systemd-analyze verify $unit
c stop -t 0 always
sed -i 's/"boot_id":"/&earlier/' "$DATA"/engine/containers/*/status.json
prints always sh -c "$(sed -n 's/^ExecStart=-//p' $unit)"
PATH=/usr/local/bin:$PATH "$CORACLE" service uninstall-restarts
exits 0 '^enable --now coracle-containers.service.disable --now' cat calls
[[ ! -e $unit ]]
c rm -f no always unless-stopped on-failure stopped-always stopped-unless-stopped

# A monitor logs what it cannot tell anybody.
mkdir gone
c run -d --name failing --restart always --mount type=bind,src=./gone,dst=/gone busybox sh -c 'while [ ! -e /go ]; do sleep 0.1; done'
rmdir gone
c exec failing touch /go || true
eventually 'container failing .*failed to start.*gone' cat "$DATA/engine/log/monitor.log"
c rm failing
prints '' traces

# A reset removes the unit of its own data directory.
PATH=/usr/local/bin:$PATH "$CORACLE" service install-restarts --data-dir "$DATA"
PATH=/usr/local/bin:$PATH "$CORACLE" reset --keep-engine=false --yes --data-dir "$DATA"
[[ ! -e $unit ]]
