# Networks that the host does not connect. `hotspot` forwards by a setting of its own, and `late` appears after the first container.
configure() { c system service --time 1 "$@" "$PWD/docker.sock"; }
echo 0 > /proc/sys/net/ipv4/ip_forward
attach public 203.0.113
attach private 198.51.100
attach hotspot 198.18.0
echo 1 > /proc/sys/net/ipv4/conf/hotspot/forwarding
load

c run -d --name idle busybox sleep 600 > /dev/null
attach late 192.168.122
c exec idle ping -c 1 -W 20 198.51.100.2
c exec idle ping -c 1 -W 20 192.168.122.2
prints no reaches public 198.51.100.2
prints no reaches public 192.168.122.2
prints no reaches late 198.51.100.2
eventually 'policy DROP .*--ip-forward-no-drop' c doctor

# The owner's rules win, whether they accept or reject.
iptables -A FORWARD -o hotspot -j ACCEPT
eventually yes reaches hotspot 198.51.100.2
iptables -I FORWARD -i late -j ACCEPT
iptables -I FORWARD -o late -j ACCEPT
eventually yes reaches late 198.51.100.2
iptables -A FORWARD -d 203.0.113.2 -j REJECT
c network create second > /dev/null
c run --rm --network second busybox sh -c 'ping -c 1 -W 20 198.51.100.2 && ! ping -c 1 -W 1 203.0.113.2'
iptables -D FORWARD -d 203.0.113.2 -j REJECT
iptables -P FORWARD ACCEPT
c run --rm busybox true
eventually yes reaches public 198.51.100.2

nft flush ruleset
eventually '-P FORWARD DROP' iptables -S FORWARD
prints no reaches public 198.51.100.2
iptables -F
eventually 'drops by default' iptables -S FORWARD
c exec idle ping -c 1 -W 20 198.51.100.2

# Without a container, nothing repairs the policy.
c rm -f idle > /dev/null
nft flush ruleset
eventually 'warning.*may route between its links: start' c doctor
c run --rm busybox true
prints no reaches public 198.51.100.2

configure --ip-forward-no-drop
c run --rm busybox true
eventually yes reaches public 198.51.100.2
prints '' sed -n /FORWARD/p <(c doctor || true)
configure --ip-forward-no-drop=false
prints no reaches public 198.51.100.2

c reset --keep-engine=false --yes
prints '' nft list tables
prints 0 cat /proc/sys/net/ipv4/ip_forward

# The owner's own chain of that name keeps its priority. Without a hook, it can have no policy.
echo 'table ip filter { chain FORWARD { type filter hook forward priority 10; }; }' | nft -f -
load
c run --rm busybox ping -c 1 -W 20 198.51.100.2
prints no reaches public 198.51.100.2
c reset --keep-engine=false --yes
eventually 'priority filter . 10; policy accept' nft list ruleset
echo 'flush ruleset; table ip filter { chain FORWARD { }; }' | nft -f -
load
exits 125 'rename the chain' c run --rm busybox true
c reset --keep-engine=false --yes
nft flush ruleset

# Where `iptables` is the legacy variant, the owner's rules are there.
cp -a /etc/alternatives alternatives
ln -sf "$(command -v iptables-legacy)" alternatives/iptables
mount --bind alternatives /etc/alternatives
iptables -A FORWARD -i late -j ACCEPT
iptables -A FORWARD -o late -j ACCEPT
before=$(iptables -S)
load
c run --rm busybox ping -c 1 -W 20 198.51.100.2
eventually yes reaches late 198.51.100.2
prints no reaches public 198.51.100.2
c reset --keep-engine=false --yes
prints "$before" iptables -S
prints '' nft list tables
