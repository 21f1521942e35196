load
# serve NAME FLAGS: a container that responds with its name.
serve() { c run -d --name "$1" "${@:2}" busybox sh -c "echo $1 > /tmp/index.html; exec httpd -f -h /tmp" > /dev/null; }
fetch() { c exec "$1" timeout 20 wget -qO- "http://$2"; }
address() { field "$1" ".NetworkSettings.Networks.$2.${3:-IPAddress}"; }
# blocked CONTAINER TARGET ADDRESS: no packet arrives, while the host's do.
blocked() {
    echoes() { awk '/^Icmp: [0-9]/ {print $2}' "/proc/$(field "$1" .State.Pid)/net/snmp"; }
    local before
    before=$(echoes "$2")
    exits 1 '' c exec "$1" ping -c 1 -W 1 "$3"
    prints "$before" echoes "$2"
    eventually "^$2\$" get "$3"
}

c network create --label tier=front front
c network create --internal --subnet 10.9.0.0/24 --gateway 10.9.0.254 --ip-range 10.9.0.128/25 back
exits 1 'already exists' c network create front
exits 1 'Pool overlaps.*10.9.0.0/24 of the network back' c network create --subnet 10.9.0.0/16 wide
exits 1 "Pool overlaps.*the host's route" c network create --subnet "${HOST%.*}.0/24" lan
exits 1 'pre-defined' c network rm bridge
prints $'back\nbridge\nfront\nhost\nnone' c network ls --format '{{.Name}}'
prints front c network ls -f label=tier --format '{{.Name}}'
exits 125 'network missing not found' c run --network missing busybox true
exits 125 'invalid address' c run --network back --ip 10.8.0.2 busybox true

# Names and aliases resolve on shared networks only.
serve db --network back --ip 10.9.0.5 --network-alias sql
serve app --network back --network front -p 8080:80
serve proxy --network front --link app:upstream
serve plain
prints 10.9.0.128 address app back
eventually '^db$' fetch app db
prints db fetch app SQL.back
eventually '^app$' fetch proxy upstream
exits 0 'db\.back' c exec app nslookup 10.9.0.5
exits 1 'bad address' c run --rm --network front --dns 127.0.0.1 busybox wget http://db
prints db c run --rm --network container:app busybox wget -qO- http://db
exits 125 'the container db has 10.9.0.5' c run --rm --network back --ip 10.9.0.5 busybox true
c restart -t 0 db
c stop -t 0 db && c start db
eventually '^db$' fetch app 10.9.0.5

# Other names go to the host's servers, even on its loopback interface, or to one that a container runs on port 53.
dns=(dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --address=/outside.test/203.0.113.7)
echo 'nameserver 127.0.0.1' > resolv.conf
mount --bind resolv.conf /etc/resolv.conf
"${dns[@]}" &
eventually 203.0.113.7 c exec proxy nslookup -type=a outside.test
exits 1 SERVFAIL c exec db nslookup -type=a outside.test
# Nor is the host asked for a container that sends its traffic elsewhere, as into a VPN.
exits 1 SERVFAIL c run --rm --network front --cap-add NET_ADMIN busybox \
    sh -c 'ip address add 10.77.0.2/24 dev eth0 && ip route replace default via 10.77.0.1 && nslookup -type=a outside.test'
kill $!
nsenter -t "$(field proxy .State.Pid)" -n "${dns[@]}" &
eventually 203.0.113.7 c run --rm --network front --dns "$(address proxy front)" busybox nslookup -type=a outside.test
prints app fetch proxy app
kill $!

# Networks meet only at published ports, and an internal one reaches nothing else.
prints app get 127.0.0.1:8080
for client in proxy plain app; do prints app fetch $client "$HOST:8080"; done
prints "$HOST" fetch proxy "$NEIGHBOR/cgi-bin/client"
exits 1 'unreachable' fetch db "$NEIGHBOR"
nsenter -t "$(field db .State.Pid)" -n ip route add default via 10.9.0.254
blocked db proxy "$(address proxy front)"
blocked proxy db 10.9.0.5
blocked proxy plain "$(address plain bridge)"
blocked plain proxy "$(address proxy front)"

# A firewall's reload flushes every table. The rules come back, and the firewall guards the host against containers.
tables() { nft list tables | grep -v ' site$' | sort; }
before=$(tables)
echo host > index.html
busybox httpd -f -p 5432 &
for client in proxy plain; do eventually '^host$' fetch $client "$HOST:5432"; done
nft 'flush ruleset; table inet site {
    chain input { type filter hook input priority 0; ct state established accept; iif lo accept; reject; }
    chain forward { type filter hook forward priority 0; policy drop; }; }'
eventually "^$before\$" tables
for client in proxy plain; do
    eventually "^$HOST\$" fetch $client "$NEIGHBOR/cgi-bin/client"
    exits 1 refused fetch $client "$HOST:5432"
    prints app fetch $client "$HOST:8080"
done
kill $!
nft delete table inet site

# A flush of one table leaves its chains, without their rules.
drops() { nft list ruleset ip | grep -cE 'drop$|dnat to'; }
before=$(drops)
nft list tables ip | sed 's/^/flush /' | nft -f -
eventually "^$before\$" drops

# So does that of one chain.
rules() { nft list ruleset ip | grep -cv 'comment "coracle: '; }
before=$(rules)
for chain in forward output nat-postrouting; do
    nft list chains ip | awk -v chain=$chain '$1 == "table" {table = $3} $2 == chain {print "flush chain ip", table, chain}' > flush
    [[ -s flush ]]
    nft -f flush
    eventually "^$before\$" rules
done
blocked proxy db 10.9.0.5
blocked plain proxy "$(address proxy front)"
prints app get 127.0.0.1:8080

# A saved ruleset has the ports of removed containers. Their addresses are now private, published elsewhere, or free.
for number in 1 2 3; do serve "old$number" -p "809$number:80"; done
c network create --subnet 10.19.0.0/24 gone
{ echo flush ruleset && nft list ruleset; } > saved
c rm -f old1 old2 old3
c network rm gone
serve private
serve public -p 8094:80
nft -f saved
forwarded() { nft list ruleset ip | grep -oE 'dport 809[0-9]' | sort -u | xargs; }
eventually '^dport 8094$' forwarded
masqueraded() { nft list ruleset ip | grep -cF 10.19.0.0/24 || true; }
eventually '^0$' masqueraded
c rm -f private public

# A running container changes its networks and its name.
c network connect --alias late back plain
prints db fetch plain db
exits 1 'already exists in network' c network connect back plain
exits 1 'already in use' c rename plain db
c rename plain moved
prints plain fetch db moved
prints plain fetch db late
c network disconnect back moved
exits 1 'bad address' fetch db late
c network connect bridge app
c network disconnect front app
prints app get 127.0.0.1:8080
prints "$HOST" fetch app "$NEIGHBOR/cgi-bin/client"
prints back,bridge c ps -f name=app --format '{{.Networks}}'
prints 2 c network inspect -f '{{len .Containers}}' back

c network create --ipv6 --subnet fd00:9::/64 six
serve dual --network six --ip6 fd00:9::9 -p 8086:80
exits 0 fd00:9::9 c run --rm --network six busybox nslookup -type=aaaa dual
eventually '^dual$' c run --rm --network six busybox wget -qO- 'http://[fd00:9::9]'
prints dual get 'http://[fd00:9::1]:8086'
prints dual fetch dual '[fd00:9::1]:8086'
prints dual get localhost:8086
prints fd00:9::9 address dual six GlobalIPv6Address

# A network outlives its bridge, as after a reboot, and a container outlives its network.
exits 1 'has active endpoints: proxy' c network rm front
c stop -t 0 proxy
ip link delete "cnet$(c network inspect -f '{{slice .Id 0 11}}' front)"
c start proxy
prints "$HOST" fetch proxy "$NEIGHBOR/cgi-bin/client"
c stop -t 0 proxy
prints $'Deleted Networks:\nfront' c network prune -f
exits 1 'network front not found' c start proxy
c network create front
c start proxy
c rm -f proxy app moved db
c network rm front back
c reset --keep-engine=false --yes
prints '' nft list tables
exits 1 '' grep -E 'cnet|ceng|core' /proc/net/dev
