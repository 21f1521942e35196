# On a host that routes already, the engine leaves the chain FORWARD alone.
echo 1 > /proc/sys/net/ipv4/ip_forward
load
alone() { c run --rm --network none "$@"; }

# A mount is checked where its path leads.
mkdir volume
c run --name linker --network none busybox sh -c 'ln -s /proc/sys /to-proc; ln -s / /to-root; mkdir /real; ln -s /real /to-real; ln -s /dev/stdout /log'
c commit linker links
exits 125 'inside /proc' alone -v ./volume:/to-proc links true
exits 125 'top of rootfs' alone -v ./volume:/to-root links true
alone -v ./volume:/to-real links touch /real/file
test -e volume/file
exits 0 '^error$' alone -v ./volume/file:/log links sh -c 'echo line > /log; echo error > /dev/stderr'
prints line cat volume/file
alone -v /proc:/host/proc:ro -v ./volume:/host/proc/sys busybox test -e /host/proc/sys/file

# Only a container that needs Docker's socket in a read-only /run gets another directory than the host's.
c run -d --name agent --network none -v /run:/run:ro busybox sleep 600
touch /run/later
prints 'regular empty file' c exec agent stat -c %F /run/later
c rm -f agent
alone -v /run:/run:ro -v /run/docker.sock:/run/docker.sock busybox test -S /run/docker.sock -a -e /run/later
alone -v /var/lib/docker:/docker:ro -v /var/lib/docker/containers:/docker/containers:ro busybox ls "/docker/containers/$(field linker .Id)"

# A terminal comes from a devpts, and is mounted through no link.
mkdir -p devices/pts
touch devices/pts/ptmx
exits 125 'open /dev/pts/ptmx' alone -t -v ./devices:/dev busybox true
mount -t devpts -o newinstance devpts devices/pts
ln -s /proc/uptime devices/console
exits 125 'open /dev/console' alone -t -v ./devices:/dev busybox true
umount devices/pts

# A seccomp profile keeps its conditions, and applies to a privileged container too.
profile() { echo '{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO", '"$1"'}]}' > profile; }
profile '"excludes": {"caps": ["CAP_SYS_ADMIN"]}'
exits 1 'not permitted' alone --security-opt seccomp=profile busybox mkdir /a
alone --security-opt seccomp=profile --cap-add SYS_ADMIN busybox mkdir /a
profile '"exclude": {}'
exits 1 'syscalls.exclude .* no effect.*not permitted' alone --security-opt seccomp=profile --privileged busybox mkdir /a
exits 0 'Seccomp:.2' alone --security-opt seccomp=builtin --privileged busybox cat /proc/self/status

# Under the filter, the runtime makes no system call that a profile for runc may lack.
calls='"close_range", "statx", "setresuid", "setresgid", "setgroups", "chdir", "setrlimit", "sendmsg", "signalfd4"'
echo '{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ['"$calls"'], "action": "SCMP_ACT_KILL"}]}' > strict
for flag in --init --user=1000 --security-opt=no-new-privileges --ulimit=nofile=99; do
    prints started alone --security-opt seccomp=strict "$flag" busybox echo started
done
c run -d --name strict --network none --init --security-opt seccomp=strict --cap-drop ALL busybox sleep 600
exits 0 'CapPrm:.0{16}.*CapPrm:.0{16}' c exec strict cat /proc/1/status /proc/self/status
c stop strict
prints 143 field strict .State.ExitCode
install /dev/null volume/empty
exits 126 'exec format error' alone --security-opt seccomp=strict -v ./volume:/volume busybox /volume/empty

# The options of a CDI mount apply. The dry run, with which an upgrade begins, finds the files that are refused.
mkdir -p /var/run/cdi "$DATA/node/kubelet/seccomp"
cdi() {
    echo "{kind: a.test/b, devices: [{name: c, containerEdits: {mounts: [{hostPath: $PWD/volume, containerPath: /cdi, options: [$1]}]}}]}" > /var/run/cdi/a.yaml
}
cdi 'bind, ro, nosuid, nodev, noexec'
exits 0 'ro,nosuid,nodev,noexec' alone --device a.test/b=c busybox grep ' /cdi ' /proc/mounts
cdi 'bind, idmap'
profile '"name": "rmdir"'
mv profile "$DATA/node/kubelet/seccomp"
exits 1 'a.yaml cannot be used: the mount option "idmap".*either name or names' c up --dry-run
rm /var/run/cdi/a.yaml

# Published ports pass DOCKER-USER, in both variants of iptables.
ip netns add outside
ip link add inner type veth peer name outer netns outside
ip address add 203.0.113.1/24 dev inner
ip link set inner up
ip -n outside address add 203.0.113.2/24 dev outer
ip -n outside link set outer up
from_outside() { nsenter --net=/run/netns/outside curl -sS --max-time "$1" 203.0.113.1:8080; }
echo page > volume/index.html
serve() {
    c run -d --name web -p 8080:80 -v ./volume:/www "$@" busybox httpd -f -h /www
    eventually '^page$' get 127.0.0.1:8080
}
for iptables in iptables-nft iptables-legacy; do
    $iptables -N DOCKER-USER
    $iptables -A DOCKER-USER -i inner -j DROP
    # With the first variant, FORWARD does not exist yet. With the second, it gets our rules that accept.
    [[ $iptables == iptables-nft ]] || $iptables -P FORWARD DROP
    c network create guarded
    serve --network guarded
    exits 28 '' from_outside 1
    $iptables -F DOCKER-USER
    prints page from_outside 20
    # No jump applies to other interfaces, such as those of pods.
    exits 1 '' grep -Ev '^-P|^-A FORWARD -[io] ' <($iptables -S FORWARD)
    c rm -f web
    c network rm guarded
    $iptables -X DOCKER-USER
done
# A chain that appears later guards a running container.
serve
iptables-nft -N DOCKER-USER
iptables-nft -A DOCKER-USER -i inner -j DROP
eventually DOCKER-USER iptables-nft -S FORWARD
exits 28 '' from_outside 1
c rm -f web

# The engine and doctor name the protections of daemon.json. This machine's /etc is replaced for that.
mkdir -p etc/docker
cp /etc/{passwd,group,hosts,resolv.conf} etc
echo '{"ip": "127.0.0.1", "userns-remap": "default"}' > etc/docker/daemon.json
mount --bind etc /etc
c network create other
exits 0 '"ip" in /etc/docker/daemon.json is not in force.*"userns-remap"' c create --network other -p 80:80 busybox true
iptables-nft -F DOCKER-USER
serve
exits 7 '' from_outside 20
c rm -f web
exits 0 '^[0-9a-f]{64}$' c create -p 127.0.0.1:80:80 --userns auto busybox true
grep 'warning .*"userns-remap"' <<< "$(c doctor || true)"
umount /etc
