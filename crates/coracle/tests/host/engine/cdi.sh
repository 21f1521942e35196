# The parts of CDI beyond what docker_api/gpus.sh uses. The machine's /run is its own.
load
mkdir -p /var/run/cdi shared
chmod 777 shared
# Records the stage, the status, the host name, whether the process exists, and whether config.json has its variable.
cat > hook <<'END'
#!/bin/sh
state=$(cat)
field() { echo "$state" | sed -n "s/.*\"$1\":\"\{0,1\}\([^\",}]*\).*/\1/p"; }
name=$(cat /proc/sys/kernel/hostname)
[ "$name" = inside ] || name=host
process=$([ -n "$(field pid)" ] && [ -d "/proc/$(field pid)" ] && echo alive)
echo "$1 $(field status) $name ${process:-gone} $(grep -c LIMIT=7 "$(field bundle)/config.json")" >> "$2/stages"
[ ! -e "$2/fail-$1" ] || { echo "no $1 today"; exit 3; }
END
chmod +x hook
on_host() { echo "{hookName: $1, path: $PWD/hook, args: [hook, $1, $PWD/shared]}"; }
cat > /var/run/cdi/test.yaml <<END
cdiVersion: 1.2.0
kind: a.test/device
devices:
- name: hooks
  containerEdits:
    mounts: [{hostPath: $PWD/shared, containerPath: /shared}]
    hooks: [$(on_host poststop), $(on_host poststart), $(on_host createContainer), $(on_host createRuntime), $(on_host prestart),
      {hookName: startContainer, path: /bin/busybox, args: [sh, -c, 'echo startContainer \$(grep -o created) \$(id -u) >> /shared/inside']}]
- {name: slow, containerEdits: {hooks: [{hookName: createRuntime, path: /bin/sleep, args: [sleep, "600"], timeout: 1}]}}
- name: others
  containerEdits:
    deviceNodes: [{path: /dev/pipe, type: p}]
    deviceCgroupRules: [{type: c, major: 10, minor: -1, permissions: r}]
    mounts: [{hostPath: memory, containerPath: /ram, type: ramfs, options: [mode=700]}]
- {name: net, containerEdits: {netDevices: [{hostInterfaceName: given0, name: fast0}]}}
- {name: rdt, containerEdits: {intelRdt: {closID: absent}}}
END
with() { c run --rm --hostname inside -e LIMIT=7 --device "a.test/device=$1" "${@:2}"; }

with hooks -d --name hooked --user 1000 busybox sh -c "cat /shared/inside; $IDLE"
eventually $'^startContainer created 1000\nready$' c logs hooked
c stop hooked
prints 'prestart creating host alive 1
createRuntime creating host alive 1
createContainer creating inside alive 1
poststart running host alive 1
poststop stopped host gone 1' cat shared/stages

for stage in createRuntime poststart; do
    rm shared/*
    touch shared/fail-$stage
    exits 125 "error running $stage hook .*: exit status 3: no $stage today" with hooks busybox sleep 600
    eventually 'poststop stopped' tail -n 1 shared/stages
done
exits 125 'createRuntime hook /bin/sleep: timed out' with slow busybox true

prints '700 memory' with others busybox sh -c \
    'test -p /dev/pipe && mknod /node c 10 237 && : </node && ! (: >/node) 2>/dev/null && echo $(stat -c %a /ram) $(grep /ram /proc/mounts | cut -d " " -f 1)'
exits 125 'resctrl|absent' with rdt busybox true

ip link add given0 type veth peer name other0
ip address add 198.51.100.7/24 dev given0
exits 125 "with the host's network" with net --network host busybox true
exits 0 'UP.*inet 198.51.100.7/24' with net busybox ip address show fast0
eventually '^$' traces
