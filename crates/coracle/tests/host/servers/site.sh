# The site's switch, DHCP server and machines. Source it under isolated.sh, whose bridge eth0 is the switch.
set -Eeuo pipefail
HERE=$(dirname "${BASH_SOURCE[0]}")
WORKSPACE=$HERE/../../../../..
# shellcheck source=crates/coracle/tests/host/upstream/waiting.sh
source "$HERE/../upstream/waiting.sh"
export HOST_CAPABILITIES=-sys_time,-sys_module,-sys_rawio,-sys_boot,-syslog,-audit_control,-audit_read,-mac_admin,-mac_override
declare -A HOST=([first]=11 [second]=12 [third]=13 [worker]=14 [guest]=56)

address() { echo "192.0.2.${HOST[$1]}"; }
# That of the guest is QEMU's default.
mac() { echo "52:54:00:12:34:${HOST[$1]}"; }
init_of() { pgrep --parent "$(cat "$1/parent")" --exact systemd; }

# Runs a script as root. usage: on MACHINE SCRIPT
on() {
  local script="set -euo pipefail; $2" pid
  if [ "$1" = guest ]; then
    ssh -F none -i key -oBatchMode=yes -oLogLevel=error -oStrictHostKeyChecking=accept-new -oUserKnownHostsFile=known_hosts \
      -oConnectTimeout=60 -oServerAliveInterval=30 "root@$(address guest)" "$script"
    return
  fi
  pid=$(init_of "$1") || return
  nsenter --net --mount --uts --ipc --pid --cgroup --target "$pid" setpriv --bounding-set "$HOST_CAPABILITIES" --inh-caps -all \
    env -i HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin bash -c "$script"
}

# Starts the DHCP server, and unpacks the root that all machines share. usage: create_site BINARY
create_site() {
  local name
  # Otherwise the bridge's address changes with its ports.
  ip link set eth0 address 52:54:00:12:34:10
  printf '%s\n' 'interface eth0' 'start 192.0.2.200' 'end 192.0.2.200' 'max_leases 1' 'lease_file leases' 'min_lease 30' \
    'opt lease 30' 'opt subnet 255.255.255.0' "opt router $ADDRESS" >dhcp.conf
  for name in "${!HOST[@]}"; do echo "static_lease $(mac "$name") $(address "$name")" >>dhcp.conf; done
  touch leases
  busybox udhcpd -f dhcp.conf &>dhcp.log &
  nft 'add table ip dhcp; add chain ip dhcp input { type filter hook input priority 0; }'

  mkdir root
  tar --numeric-owner --exclude='./dev/*' --exclude=./usr/lib/modules --exclude=./var/lib/selinux \
    -xf "$WORKSPACE/target/guest-debian13/root.tar" -C root
  chroot root sh <"$HERE/prepare.sh"
  chroot root systemctl --quiet mask console-getty getty.target ssh systemd-{binfmt,modules-load,udevd,udev-trigger}
  cp "$1" root/usr/local/bin/coracle
  cp "$WORKSPACE"/target/{etcd/usr/bin/etcd,restic/usr/bin/restic} root/usr/bin
}

create_machine() {
  mkdir -p "$1"/{root,upper/etc,work}
  cp -a root/var "$1"
  echo "$1" >"$1/upper/etc/hostname"
  printf '%032d\n' "${HOST[$1]}" >"$1/upper/etc/machine-id"
  power_on "$1"
}

power_on() {
  setsid --fork bash "$HERE/boot.sh" "$1" &>"$1/boot.log" </dev/null
  soon init_of "$1"
  ip link add "$1" up master eth0 type veth peer name eth0 address "$(mac "$1")" netns "$(init_of "$1")"
}

shut_down() {
  local parent
  parent=$(cat "$1/parent")
  # Asks systemd for a clean power-off.
  kill -RTMIN+4 "$(init_of "$1")"
  soon test ! -e "/proc/$parent/ns/net"
  # Closing sockets may keep the machine's network namespace, and so its link, for minutes.
  soon prints 'Cannot find device*' ip link delete dev "$1"
}

reboot_machine() {
  if [ "$1" != guest ]; then
    shut_down "$1"
    power_on "$1"
    return
  fi
  on guest 'touch /run/last-boot; systemd-run --quiet --on-active=1 --timer-property=AccuracySec=1 systemctl reboot'
  soon on guest 'test ! -e /run/last-boot'
}

deny_lease() { nft add rule ip dhcp input ether saddr "$(mac "$1")" udp dport 67 drop; }
grant_leases() { nft flush chain ip dhcp input; }
addresses_of() { on "$1" "ip -o -4 address show dev eth0 | awk '{print \$4}' | xargs"; }
