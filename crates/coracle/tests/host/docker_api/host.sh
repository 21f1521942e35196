# The service goes on starting containers after an upgrade has replaced its binary.
cp "$CORACLE" installed
CORACLE=$PWD/installed serve
ln -sf "$CORACLE" installed
prints started docker run --rm --network none busybox echo started

shared_mounts() { grep -c ' /run/coracle-engine' /proc/mounts || true; }

# A bridge of another owner is neither taken nor removed.
ip link add br-own type bridge
exits 1 'has an interface br-own' docker network create -o com.docker.network.bridge.name=br-own taken
exits 0 'no effect: color' c network create -o com.docker.network.bridge.name=br-named -o color=red named

# A container joins and leaves a macvlan network while it runs.
c network create -d macvlan -o parent=br-own --subnet 10.6.0.0/24 lan
c run -d --name member --network named busybox sh -c "$IDLE"
c network connect lan member
exits 0 '10.6.0.2/24' c exec member ip address show eth1
c network disconnect lan member
exits 1 eth1 c exec member ip address show eth1

# The files of a mounted volume outlive a killed monitor, the volume and a reset.
mkdir share
for name in first second; do
    c volume create -o type=none -o o=bind,noexec -o device="$PWD/share" $name
    c run -d --name $name --network none --ipc shareable -v $name:/etc busybox sh -c "$IDLE"
done
prints 4 shared_mounts
kill -9 "$(pgrep -f "container-monitor $DATA $(field first .Id)")"
eventually exited field first .State.Status
eventually '^2$' shared_mounts
c cp first:/etc/passwd copied
c rm first
c volume rm first

# What has no effect is named, and what would protect is refused.
exits 0 'published ports.*log options' docker create --cgroup-parent /docker/buildx --network host -p 80 --log-opt mode=non-blocking busybox
exits 1 'invalid cgroup parent' docker create --cgroup-parent /a/../b busybox

# The command takes proxies from the client's configuration, as Docker's does.
mkdir -p "$DOCKER_CONFIG"
echo '{"proxies": {"default": {"httpProxy": "http://127.0.0.1:3128"}}}' > "$DOCKER_CONFIG/config.json"
prints 'http://127.0.0.1:3128 own' c run --rm --network none -e http_proxy=own busybox sh -c 'echo $HTTP_PROXY $http_proxy'

c reset --keep-engine=false --yes
prints 0 shared_mounts
cmp copied share/passwd
prints br-own grep -o 'br-[a-z]*' /proc/net/dev
