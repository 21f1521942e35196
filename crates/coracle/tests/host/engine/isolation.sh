load
c run -d --name limited --cpu-period=100000 --cpu-quota=20000 -m 64m --pids-limit 20 --cpuset-cpus 0 \
    --device-write-bps /dev/loop0:1mb busybox sleep 600 > /dev/null
pid=$(c inspect --format '{{ .State.Pid }}' limited)
for namespace in ipc mnt net pid uts cgroup; do
    [[ $(readlink "/proc/$pid/ns/$namespace") != "$(readlink "/proc/self/ns/$namespace")" ]] || fail "shared $namespace"
done
# limit CONTROLLER V1_FILE V2_FILE
limit() {
    local path
    path=$(grep -m1 -o '/coracle-engine.*' "/proc/$pid/cgroup")
    cat "/sys/fs/cgroup/$1$path/$2" 2> /dev/null || cat "/sys/fs/cgroup$path/$3"
}
exits 0 '^20000( 100000)?$' limit cpu cpu.cfs_quota_us cpu.max
prints 67108864 limit memory memory.limit_in_bytes memory.max
prints 20 limit pids pids.max pids.max
prints 0 limit cpuset cpuset.cpus cpuset.cpus
exits 0 '^7:0 .*1048576' limit blkio blkio.throttle.write_bps_device io.max
exits 0 '^50000' c run --rm --cpus 0.5 busybox sh -c 'cd /sys/fs/cgroup; cat cpu/cpu.cfs_quota_us 2> /dev/null || cat cpu.max'
exits 137 '' c run --name hungry -m 16m busybox dd if=/dev/zero of=/dev/null bs=64M count=1
prints true field hungry .State.OOMKilled

status() { c run --rm "${@:2}" busybox awk "/^$1:/ {print \$2}" /proc/self/status; }
prints 00000000a80425fb status CapEff
prints 0000000000001000 status CapEff --cap-drop ALL --cap-add NET_ADMIN
prints 2 status Seccomp
prints 0 status Seccomp --privileged
prints 1 status NoNewPrivs --security-opt no-new-privileges
exits 1 'Read-only' c run --rm --read-only --tmpfs /scratch busybox sh -c 'touch /scratch/a || exit 2; touch /a'
exits 0 'groups=0.root.,7.* 1024 .*1, +3 ' c run --rm --group-add 7 --shm-size 1m --device /dev/null:/dev/sink busybox \
    sh -c 'id; df /dev/shm; ls -l /dev/sink'
prints 77 c run --rm --sysctl net.ipv4.ip_default_ttl=77 busybox cat /proc/sys/net/ipv4/ip_default_ttl
prints "$(readlink /proc/self/ns/pid)" c run --rm --pid host busybox readlink /proc/self/ns/pid

# Root in a user namespace is unprivileged on the host, and still owns its files after cp and commit.
c run -d --name mapped --userns busybox sh -c "touch /made; chown 5:6 /made; $IDLE" > /dev/null
eventually ready c logs mapped
prints 1073741824 stat -c %u "/proc/$(field mapped .State.Pid)"
prints '0 0' c exec mapped sh -c 'echo $(id -u) $(stat -c %u /bin/busybox)'
echo text > file
c cp file mapped:/etc/running
c stop mapped
c cp file mapped:/tmp/stopped
c commit mapped mapped:1
prints $'5:6\n0:0\n0:0\n0:0' c run --rm mapped:1 stat -c %u:%g /made /etc/running /tmp/stopped /tmp
# shellcheck disable=SC2046 # one word for each ID
c rm -f $(c ps -aq)
prints '' traces
