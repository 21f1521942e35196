# Makes a server of the Debian 13 root in which it runs: with DHCP, and a firewall that opens the guides' ports.
set -eu
rm -f /etc/resolv.conf
: >/etc/resolv.conf
# Otherwise a guest would give itself an address.
: >/etc/start-network

printf '[Match]\nName=eth0\n[Network]\nDHCP=ipv4\nLinkLocalAddressing=no\nIPv6AcceptRA=no\n' >/etc/systemd/network/eth0.network
# A boot without a lease would wait for two minutes.
mkdir -p /etc/systemd/system/systemd-networkd-wait-online.service.d /var/log/journal
printf '[Service]\nTimeoutStartSec=15\n' >/etc/systemd/system/systemd-networkd-wait-online.service.d/timeout.conf

cat >/etc/nftables.conf <<END
flush ruleset
table inet filter {
  chain input {
    type filter hook input priority 0; policy drop;
    ct state established,related accept
    iifname lo accept
    tcp dport { 22, 80, 443, 2379, 2380, 6443, 10250 } accept
    # With IPVS, the connections to Services pass this chain too.
    tcp dport { 8080, 30080 } accept
    udp dport { 68, 8472 } accept
  }
  chain forward {
    type filter hook forward priority 0; policy drop;
  }
}
END

# A real server stays on the network for a while after its pods have stopped, so that other nodes do not see it as dead.
cat >/etc/systemd/system/slow-stop.service <<END
[Unit]
After=network.target
Before=coracle.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStop=sleep 5
[Install]
WantedBy=multi-user.target
END

systemctl --quiet enable systemd-networkd nftables slow-stop
# A starved guest times out in udev while AppArmor compiles Debian's profiles.
systemctl --quiet mask apparmor apt-daily.timer apt-daily-upgrade.timer e2scrub_all.timer e2scrub_reap fstrim.timer
