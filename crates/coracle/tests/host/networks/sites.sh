# Clears a machine's network for a story, and gives it the name server $server.
set -u
ip address flush dev eth0 scope global
echo 0 | tee /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/{all,default,eth0}/accept_dad >/dev/null

resolv_conf=$(realpath -m /etc/resolv.conf)
[[ -e $resolv_conf ]] || install -D -m 644 /dev/null "$resolv_conf"
echo "nameserver $server" >resolv.conf
mount --bind resolv.conf "$resolv_conf"
