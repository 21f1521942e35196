# Two networks that the host does not connect: `public` and `private`. `late` appears after the first container.
attach() {
    ip netns add "$1"
    ip link add "$1" up type veth peer name eth0 netns "$1"
    ip address add "$2.1/24" dev "$1"
    ip -n "$1" address add "$2.2/24" dev eth0
    ip -n "$1" link set eth0 up
    ip -n "$1" route add default via "$2.1"
}
reaches() { if nsenter --net="/run/netns/$1" busybox ping -c 1 -W 1 "$2" > /dev/null; then echo yes; else echo no; fi; }
configure() { c system service --time 1 "$@" "$PWD/docker.sock"; }
echo 0 > /proc/sys/net/ipv4/ip_forward
attach public 203.0.113
attach private 198.51.100
load

c run -d --name idle busybox sleep 600 > /dev/null
attach late 192.168.122
eventually yes reaches late 198.51.100.2
prints no reaches public 198.51.100.2
c exec idle ping -c 1 -W 20 198.51.100.2
eventually 'routing between eth0, private, public: .*--ip-forward-no-drop' c doctor

nft flush ruleset
eventually coracle-forwarding nft list tables
prints no reaches public 198.51.100.2

# Without a container, nothing repairs the table.
c rm -f idle > /dev/null
nft flush ruleset
eventually 'warning.*routes between eth0, private, public: start any container' c doctor
c run --rm busybox true
prints no reaches public 198.51.100.2

configure --ip-forward-no-drop
c run --rm busybox true
eventually yes reaches public 198.51.100.2
prints '' sed -n /coracle-forwarding/p <(c doctor || true)
configure --ip-forward-no-drop=false
prints no reaches public 198.51.100.2

c reset --keep-engine=false --yes
prints '' nft list tables
prints 0 cat /proc/sys/net/ipv4/ip_forward
