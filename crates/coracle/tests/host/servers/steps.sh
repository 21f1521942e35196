# What the administrator does, and what happens to the site.
IMAGE=images.test/busybox:1.0
MACHINES=(first second third worker)

k() { on first "coracle kubectl $*"; }
join_command() { on first "coracle token create --print-join-command $*" | grep -o 'coracle join .*'; }
virtual_ip_holders() {
  local name
  for name in first second third; do
    if [[ $(addresses_of $name) = *$VIRTUAL_IP/* ]]; then echo $name; fi
  done
}
api_responds() { prints ok curl --silent --max-time 5 --cacert first/var/lib/coracle/pki/ca.crt "https://$VIRTUAL_IP:6443/readyz"; }

wait_until_healthy() {
  local name
  for name in "${MACHINES[@]}"; do soon on "$name" 'systemctl is-active coracle'; done
  soon api_responds
  soon k rollout status daemonset/web --timeout 60s
  soon all_respond
  soon on first 'coracle status'
}

install_cluster() {
  local name
  for name in "${MACHINES[@]}"; do create_machine "$name"; done
  for name in "${MACHINES[@]}"; do soon prints "$(address "$name")/24" addresses_of "$name"; done
  for name in first second third; do
    on $name "mkdir /etc/coracle; echo 'load-balancer-range: $BALANCER' >/etc/coracle/config.yaml"
  done
  on first "coracle init --stacked-etcd --upload-certs --virtual-ip $VIRTUAL_IP"
  for name in second third; do on $name "$(join_command --control-plane)"; done
  on worker "$(join_command) --data-dir /var/lib/node --start-offline --node-ip $(address worker) --max-pods 50"

  cp -r image first/var/tmp
  on first "coracle image load /var/tmp/image --name $IMAGE"
  on first "coracle run -d --name always --restart always -p 9000:80 $IMAGE sh -c 'trap exit TERM; httpd -f -h /etc & wait'"
  k apply -f - <"$HERE/web.yaml"
  wait_until_healthy
}

upgrade() {
  local name
  cp new first/var/tmp/coracle
  on first 'coracle upgrade /var/tmp/coracle --timeout 10m'
  for name in "${MACHINES[@]}"; do on "$name" 'cmp - /usr/local/bin/coracle' <new; done
}

join_the_guest() {
  soon on guest true
  on guest "$(join_command) --proxy-mode ipvs"
  MACHINES+=(guest)
}

# The files will name a pod that is gone when they are loaded.
save_firewalls() {
  local name
  for name in "${MACHINES[@]}"; do
    on "$name" '{ echo flush ruleset; nft list ruleset; } >/etc/nftables.conf; unshare --net nft -f /etc/nftables.conf'
  done
  k delete pod --field-selector spec.nodeName=worker
  wait_until_healthy
}

reboot_and_check() {
  reboot_machine "$1"
  soon on "$1" 'systemctl is-active coracle'
  prints active on "$1" 'systemctl is-active nftables'
  soon on "$1" 'pgrep -f "^httpd -f -p 8080"'
}

restart_everywhere() {
  local name rules
  for name in "${MACHINES[@]}"; do
    rules=$(on "$name" 'ip rule')
    on "$name" "systemctl restart $*"
    soon on "$name" '/usr/lib/systemd/systemd-networkd-wait-online --interface eth0 --timeout 30'
    prints "$rules" on "$name" 'ip rule'
  done
}

back_up_by_the_timer() {
  on first "awk '/^\`\`\`/ {file = \"\"} /^# \/etc\// {file = \$2} file {print >file}'" <"$WORKSPACE/docs/guides/backup.md"
  local environment='set -a; . /etc/coracle/restic.env'
  on first "echo passphrase >/etc/coracle/restic.key; $environment; restic init --quiet"
  # The timer catches up on a night that it has missed.
  on first 'mkdir -p /var/lib/systemd/timers; touch -d "2 days ago" /var/lib/systemd/timers/stamp-coracle-backup.timer'
  on first 'systemctl enable --now coracle-backup.timer'
  soon prints '*Finished coracle-backup.service*' on first 'journalctl -u coracle-backup'
  on first "$environment; restic dump --tag coracle latest cluster | coracle backup --verify -"
}

install_the_service_again() {
  local flags
  flags="--start-offline --node-ip $(address worker)"
  prints '*runs the cluster in /var/lib/node*' on worker 'coracle service install'
  prints '*has --max-pods, which this command omits*Updated*' on worker "coracle join --data-dir /var/lib/node $flags"
}

lose_the_lease() {
  deny_lease "$1"
  # It holds no address of the cluster either.
  soon prints '' addresses_of "$1"
  soon api_responds
  local other=first
  if [ "$1" = first ]; then other=second; fi
  soon prints '*NotReady*' on $other "coracle kubectl get node $1"
  prints '' addresses_of "$1"

  grant_leases
  soon prints "*$(address "$1")/24*" addresses_of "$1"
  soon prints "* Ready *$(address "$1") *" k get node "$1" -o wide
  prints '' on "$1" "journalctl --quiet -u coracle | grep 'address changed'"
}

# Requests for the machine's own pod would fail until its Node is NotReady, as in any Kubernetes.
count_a_lost_lease() {
  k label node "$1" spare=true
  soon prints 'No resources*' k get pods --field-selector "spec.nodeName=$1"
  # A connection ends with the address of the load balancer through which it was made.
  allowed=1 counted "$1" lose_the_lease "$1"
  k label node "$1" spare-
  wait_until_healthy
}

boot_without_dhcp_or_quorum() {
  local name service
  service=$(k get service web -o 'jsonpath={.spec.clusterIP}')
  for name in worker third second first; do shut_down $name; done
  for name in worker first; do
    deny_lease $name
    power_on $name
  done
  soon on worker "nsenter --net --target \$(pgrep --oldest -f '^httpd -f') curl -fsSm 2 $service:8080"
  soon on first 'curl -fsSm 5 127.0.0.1:9000/passwd'

  shut_down first
  grant_leases
  power_on first
  soon request "http://$(address first):9000/passwd" 5
  for name in second third; do power_on $name; done
  wait_until_healthy
}
