# Sets up new network and mount namespaces as a host. Nothing answers at its gateway.
resolv_conf=$(realpath -m /etc/resolv.conf)
for dir in /run /var/lib /var/log; do mount -t tmpfs -o mode=755 tmpfs $dir; done
if [ ! -e "$resolv_conf" ]; then install -D -m 644 /dev/null "$resolv_conf"; fi
ip -batch - <<END
link set lo up
link add eth0 up type veth peer name peer0
link set peer0 up
address add 192.0.2.10/24 dev eth0
route add default via 192.0.2.1
END
