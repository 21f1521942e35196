# Runs $program (dockerd, engine or up) on a laptop whose owner is that of coracle_sites::Owner. Fails if that opens or closes
# anything unasked, and writes the open paths between the laptop's links to the file `open`.
# usage: laptop.sh REPOSITORY
# shellcheck shell=bash disable=SC2154 # the test sets the variables
set -Eeuo pipefail
trap 'echo "FAILED: $BASH_COMMAND"' ERR
repository=$1
export DOCKER_HOST=unix:///run/api.sock

on() { nsenter --net="/run/netns/$1" "${@:2}"; }
eventually() { local end=$((SECONDS + 120)); until "$@"; do ((SECONDS < end)) || return; sleep 0.3; done; }
kubectl() { coracle kubectl --kubeconfig data/admin.kubeconfig "$@"; }
rules() {
  # firewalld keeps the chains of each zone that was ever in use, so its settings stand for its table.
  nft --stateless list ruleset | sed '/^table inet firewalld /,/^}/d'
  case $firewall in
    firewalld) firewall-cmd --list-all-zones; firewall-cmd --list-all-policies ;;
    legacy) iptables -S ;;
  esac
}

# attach NAME N: a link to a web server at 198.18.N.2 and fd18:N::2, whose router is the laptop.
attach() {
  ip netns add "$1"
  ip link add "$1" up type veth peer name eth0 netns "$1"
  on "$1" sysctl -qw net.ipv6.conf.eth0.accept_dad=0
  ip -n "$1" link set eth0 up
  on "$1" busybox httpd -h bin >/dev/null 2>&1
  for prefix in "198.18.$2.@/24" "fd18:$2::@/64"; do
    ip address add "${prefix/@/1}" dev "$1"
    ip -n "$1" address add "${prefix/@/2}" dev eth0
    ip -n "$1" route add default via "${prefix%@*}1"
    eventually busybox ping -c 1 -W 1 "${prefix%@*}2"
  done
}

# probe MACHINE>ADDRESS...: prints those that are open. It uses TCP, because ufw forwards every ping.
probe() {
  for path in "$@"; do
    local address=${path#*>}
    if [[ $address == *:* ]]; then address=[$address]; fi
    if on "${path%>*}" curl -gs --connect-timeout 3 --max-time 30 -o /dev/null "$address"; then echo "$path"; fi &
  done | sort | xargs
}
is_closed() { ! on neighbor curl -sS --max-time 2 -o /dev/null "$1"; }

accept_the_vpn() {
  iptables -I FORWARD -i vpn0 -j ACCEPT
  iptables -I FORWARD -o vpn0 -j ACCEPT
}

start_firewall() {
  case $firewall in
    drop) iptables -P FORWARD DROP ;;
    legacy)
      cp -a /etc/alternatives /run/alternatives
      for name in ip{,6}tables{,-save,-restore}; do ln -sf "$(command -v xtables-legacy-multi)" "/run/alternatives/$name"; done
      mount --bind /run/alternatives /etc/alternatives
      ;;
    ufw)
      # ufw also writes sysctls, of which some are not per namespace.
      cp -a /etc/ufw /run/ufw
      : >/run/ufw/sysctl.conf
      mount --bind /run/ufw /etc/ufw
      ufw logging off
      ufw --force enable
      ;;
    firewalld)
      mkdir /run/dbus
      cp -a /etc/firewalld /run/firewalld-config
      mount --bind /run/firewalld-config /etc/firewalld
      echo '<busconfig><listen>unix:path=/run/dbus/system_bus_socket</listen><policy context="default">
        <allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy></busconfig>' >bus.conf
      dbus-daemon --nofork --config-file bus.conf &
      eventually test -S /run/dbus/system_bus_socket
      firewalld --nofork --nopid --log-file /run/firewalld.log &
      eventually firewall-cmd --state
      ;;
  esac
}

# The rules of libvirt's iptables backend for a network with NAT.
start_libvirt() {
  attach virbr0 5
  iptables -I FORWARD -i virbr0 -j REJECT
  iptables -I FORWARD -o virbr0 -j REJECT
  iptables -I FORWARD -s 198.18.5.0/24 -i virbr0 -j ACCEPT
  iptables -I FORWARD -d 198.18.5.0/24 -o virbr0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
  iptables -t nat -I POSTROUTING -s 198.18.5.0/24 ! -d 198.18.5.0/24 -j MASQUERADE
  echo 1 >/proc/sys/net/ipv4/ip_forward
}

# Each of these publishes a server at the port 30080, and sets `private` to what it has not published.
serve=(sh -c 'echo page >/tmp/index.html; httpd -p 81 -h /tmp; exec httpd -f -p 80 -h /tmp')
start_dockerd() {
  inside=("$repository/target/docker-cli/usr/bin/docker")
  "$repository/scripts/dockerd" docker /run/api.sock &
  daemon=$!
  mkdir -p root/{bin,tmp}
  cp /bin/busybox root/bin
  for name in sh httpd ping; do ln -s busybox "root/bin/$name"; done
  eventually "${inside[@]}" version
  tar -cC root . | "${inside[@]}" import - box
  "${inside[@]}" run -d --pull never --name web -p 30080:80 box "${serve[@]}"
  inside+=(exec web)
  # This release leaves them to the host's policy. The engine closes them, as Docker 28 does.
  private=()
}
start_engine() {
  coracle run --data-dir data -d --name web -p 30080:80 "$image" "${serve[@]}"
  inside=(coracle exec --data-dir data web)
  private=("$(coracle inspect --data-dir data --format '{{.NetworkSettings.IPAddress}}' web):81")
}
start_up() {
  coracle up --data-dir data --resolv-conf= >up.log 2>&1 &
  daemon=$!
  eventually grep -q 'Ready after' up.log
  eventually kubectl run web --image "$image" --labels app=web --command -- "${serve[@]}"
  kubectl create service nodeport web --tcp 80 --node-port 30080
  kubectl wait pod/web --for condition=Ready --timeout 120s
  inside=(kubectl exec web --)
  local pod
  pod=$(kubectl get pod web -o 'jsonpath={.status.podIP}')
  private=("$pod" "$(kubectl get service web -o 'jsonpath={.spec.clusterIP}')" "${pod%.*}.1:9153")
}

attach neighbor 1
attach office 2
start_firewall
if $routes; then echo 1 >/proc/sys/net/ipv4/ip_forward; fi
if [[ $accepts == before ]]; then accept_the_vpn; fi
before=$(probe 'neighbor>198.18.2.2' 'neighbor>fd18:2::2')
found=$(rules; sysctl net.ipv4.ip_forward net.ipv6.conf.all.forwarding)

# The data directory is there already, as the root of a new disk is.
chmod 755 .
install -d -m 755 data
if [[ $program != dockerd ]]; then coracle image load image --name "$image" --data-dir data; fi
"start_$program"

bash -e events.sh
attach dock 3
attach vpn0 4
paths=('vpn0>198.18.2.2')
if [[ $accepts == after ]]; then accept_the_vpn; fi
if [[ $firewall == libvirt ]]; then
  start_libvirt
  paths+=('virbr0>198.18.2.2' 'neighbor>198.18.5.2')
fi

: What was asked for works.
eventually on neighbor curl -fsS --max-time 2 198.18.1.1:30080
eventually "${inside[@]}" ping -c 1 -W 1 198.18.3.2
: The neighbor reaches nothing else, on old links and on new ones.
[[ $(probe 'neighbor>198.18.2.2' 'neighbor>fd18:2::2') == "$before" ]]
[[ $(probe 'neighbor>198.18.3.2' 'neighbor>fd18:3::2') == "$(sed -E 's/18([.:])2/18\13/g' <<<"$before")" ]]
for address in "${private[@]}"; do
  eventually curl -sS --max-time 2 -o /dev/null "$address"
  is_closed "$address"
done
echo "$before $(probe "${paths[@]}")" >open

if [[ $program == dockerd ]]; then
  "${inside[0]}" rm -f web
  kill "$daemon"
  wait "$daemon"
  exit
fi

: Another local user enters none of the directories.
other() { setpriv --reuid 65534 --regid 65534 --clear-groups "$@"; }
other ls .
[[ -z $(other find data -mindepth 2 2>/dev/null || true) ]]

: A reset restores what it found.
if [[ $program == up ]]; then
  kill "$daemon"
  wait "$daemon"
fi
coracle reset --data-dir data --keep-engine=false --yes
if [[ $firewall == libvirt ]]; then
  # Forwarding stays on for its bridge, and so does the policy.
  [[ $(probe 'neighbor>198.18.2.2' 'neighbor>fd18:2::2') == "$before" ]]
  if rules | grep -i coracle | grep -v 'drops by default'; then false; fi
elif [[ $accepts == after ]]; then
  if rules | grep -i coracle; then false; fi
else
  diff <(echo "$found") <(rules; sysctl net.ipv4.ip_forward net.ipv6.conf.all.forwarding)
fi
