# shellcheck shell=bash
# The rows of the table of outages that need real nodes. The crate `status` has the other rows, and checks that each code has one.
# Outages that do not disturb each other happen together, because some show only after a delay.

holds() { grep -qF -- "$2" "$1"; }

# Runs a command into a file until that has a text. usage: shows FILE TEXT COMMAND...
shows() {
  local deadline=$((SECONDS + 180))
  until [[ -e $1 ]] && holds "$1" "$2"; do
    if ((SECONDS > deadline)); then
      echo "${*:3} lacks '$2':" && cat "$1" && tail ../coracle.log
      return 1
    fi
    if [[ -e $1 ]]; then sleep 3; fi
    "${@:3}" >"$1" 2>&1 || true
  done
}

status() { coracle status --data-dir data; }

why() { coracle why -A && coracle why node/first; }

alerts() {
  for path in '' /api/v1/nodes/{first,node-2}/proxy; do kubectl get --raw "$path/metrics"; done | grep '^coracle_problems.* [1-9]'
}

# `status`, `why` and the metric name a problem. usage: reports CODE CAUSE [TEXT OF WHY]
reports() {
  finds "$1" "$2"
  shows why.txt "${3:-$2}" why
  shows alerts.txt "\"$1\"" alerts
}

# `status` names a problem that it finds itself. usage: finds CODE CAUSE
finds() {
  shows status.txt "$2" status
  holds status.txt "    $1"
  echo "$1 after $((SECONDS - healthy_at)) s"
}

# Runs the command that the remedy of a code quotes, and sees the problem go. usage: apply_remedy CODE
apply_remedy() {
  local command
  # shellcheck disable=SC2016 # the remedy has these quotes
  command=$(sed -n "s/^    $1: "'.*`\(.*\)`.*/\1/p' status.txt | head -1)
  eval "${command:?}"
  eventually lacks "$command"
}

lacks() { status >status.txt || true; holds status.txt NODE && ! holds status.txt "$1"; }

is_clean() { status >status.txt && ! grep -E '^(WARNINGS|NOT CHECKED)' status.txt && echo clean; }

recovers() {
  shows clean.txt clean is_clean || { cat status.txt && false; }
  exits 1 '' alerts
  rm ./*.txt
  healthy_at=$SECONDS
}

providers() {
  echo "{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration,
    resources: [{resources: [secrets], providers: [$1{identity: {}}]}]}" >config/encryption.yaml
}

benchmark() { coracle doctor --security --data-dir data | awk -v ids="^($1)$" '$2 ~ ids { print $1 }' | xargs; }

# usage: webhook GROUP RESOURCE OPERATION
webhook() {
  kubectl apply -f - <<END
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: ${2#*/}},
  webhooks: [{name: ${2#*/}.shop.test, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {url: 'https://127.0.0.1:1'},
    rules: [{apiGroups: ['$1'], apiVersions: [v1], resources: [$2], operations: [$3]}]}]}
END
}

# Binds a policy to the creation of all pods. usage: policy Validating|Mutating FIELDS [FIELDS OF THE BINDING]
policy() {
  kubectl apply -f - <<END
{apiVersion: v1, kind: List, items: [
  {apiVersion: admissionregistration.k8s.io/v1, kind: $1AdmissionPolicy, metadata: {name: pods}, spec: {$2,
    matchConstraints: {resourceRules: [{apiGroups: [''], apiVersions: [v1], resources: [pods], operations: [CREATE]}]}}},
  {apiVersion: admissionregistration.k8s.io/v1, kind: $1AdmissionPolicyBinding, metadata: {name: pods},
    spec: {policyName: pods, ${3:-}}}]}
END
}

# Gives all new pods a field. usage: mutation FIELD VALUE
mutation() {
  policy Mutating "reinvocationPolicy: Never,
    mutations: [{patchType: JSONPatch, jsonPatch: {expression: \"[JSONPatch{op: 'add', path: '/spec/$1', value: $2}]\"}}]"
}

start() {
  coracle up --data-dir data --nodes 2 --node-name first --service-cidr 10.96.0.0/28 --resolv-conf= --config config/coracle.yaml --apply manifests \
    --encryption-provider-config config/encryption.yaml --kubelet-config-dir config/kubelet --backup-interval 10s \
    --backup-to "$PWD/backups" --cni-chain=true --cni-conf-dir "$PWD/cni" --cni-bin-dir "$PWD/plugins" >../coracle.log 2>&1 &
  server=$!
  eventually holds ../coracle.log 'Ready after'
}

: A former cluster has left its bridge.
ip link add cni0 up type bridge
ip address add 10.42.0.1/24 dev cni0
shows leftover.txt 'warning network' coracle doctor --data-dir data
sh -e -c "$(sed -n 's/^warning network.* run .\(.*\).$/\1/p' leftover.txt)"
shows leftover.txt 'ok      network' coracle doctor --data-dir data

mkdir -p config/kubelet manifests backups cni plugins
providers ''
echo 'event-ttl: 2h' >config/coracle.yaml
echo '{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, maxPods: 50}' >config/kubelet/pods.conf
chmod 600 config/*.yaml config/kubelet/*

# The store gets a disk of its own, which can be frozen.
start
kill "$server" && wait "$server"
mkfs.ext4 -q -d data/store store.img 512M
mount -o loop store.img data/store
trap 'fsfreeze -u data/store 2>/dev/null || true' EXIT
rm ../coracle.log
start
coracle load --data-dir data -i ../busybox
kubectl run web --image busybox:1 --overrides '{"spec": {"nodeName": "first"}}' --port 80 --expose -- httpd -f
kubectl create ingress web --rule 'web.test/*=web:80'
echo '{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: all}, spec: {ingress: [{}]}}' | kubectl apply -f -
eventually coracle why ingress/web --exit-code
recovers
says 'pass pass fail pass' benchmark '1.1.1|1.1.21|1.2.27|4.1.9'

# A new pod is not admitted, placed, given a volume or connected.
new_pods() {
  kubectl create -f - <<END
{apiVersion: v1, kind: List, items: [
  {apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: gone.test,
    metadata: {name: left, annotations: {storageclass.kubernetes.io/is-default-class: 'true'}}},
  {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: waits},
    spec: {storageClassName: left, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}]}
END
  policy Validating "validations: [{expression: 'false', message: closed}]" 'validationActions: [Deny]'
  shows status.txt 'which a policy or a quota denied' status
  kubectl create deployment refused --image busybox:1
  shows status.txt 'in namespace default cannot create pods' status
  holds status.txt '1 PVC: persistentvolumeclaim/waits'
  says 'denied request: closed' status
  kubectl delete deployment refused

  policy Validating "validations: [{expression: 'object.spec.template == null'}]" 'validationActions: [Deny]'
  finds PolicyBroken 'resulted in error: no such key: template'
  # A policy that wants a label works for the pods that have it.
  policy Validating "validations: [{expression: 'object.metadata.labels.team != string(1)'}]" 'validationActions: [Deny]'
  shows label.txt 'which a policy or a quota denied' status
  policy Validating "validations: [{expression: 'true'}], paramKind: {apiVersion: v1, kind: ConfigMap}" \
    'validationActions: [Deny], paramRef: {namespace: default, name: gone, parameterNotFoundAction: Deny}'
  finds PolicyBroken 'no params found'
  apply_remedy PolicyBroken
  mutation dnsPolicy "'Wrong'"
  finds AdmissionFailing 'spec.dnsPolicy: Unsupported value'
  mutation nodeSelector "{'pool': 'gone'}"
  finds NoSchedulableNode 'it wants pool=gone'
  kubectl delete mutatingadmissionpolicybinding pods

  webhook '' persistentvolumeclaims CREATE
  finds WebhookDown 'a new PVC is rejected'
  exits 1 'Found 1 problem' status
  reports WebhookDown 'the calls to webhook persistentvolumeclaims.shop.test'
  apply_remedy WebhookDown
  webhook '' pods/binding CREATE
  kubectl run unbound --image busybox:1 -- sleep 1000
  shows alerts.txt '"WebhookDown",severity="error"} 1' alerts
  exits 1 '1 pod: pod/unbound in namespace default is pending' status
  kubectl delete pod/unbound validatingwebhookconfiguration/binding

  finds DefaultStorageFailing 'the default StorageClass left makes no volumes'
  kubectl delete pvc/waits storageclass/left
  kubectl annotate --overwrite storageclass local-path storageclass.kubernetes.io/is-default-class=false
  finds DefaultStorageFailing 'no StorageClass is the default'
  apply_remedy DefaultStorageFailing

  # The second node's gateway is the first node.
  in_second() { nsenter -t "$(cat data/local-nodes/node-2/lock)" -n "$@"; }
  in_second nft 'table inet test { chain forward { type filter hook forward priority 10; oifname "eth0" ct state new reject; }; }'
  nft 'table ip test { chain routed { type nat hook prerouting priority -110; tcp dport 80 dnat to 192.0.2.99; }; }'
  finds PodTrafficFailing "on node node-2, a new pod cannot reach the host's gateway"
  reports IngressPortBlocked 'redirects connections from other machines to port 80'
  in_second nft delete table inet test
  nft delete table ip test
  recovers
}

# Risks, and the mistakes of one tenant, are no problem.
risks() {
  kubectl run odd --image busybox:1 --overrides \
    '{"spec": {"nodeName": "first", "securityContext": {"sysctls": [{"name": "net.ipv4.tcp_syncookies", "value": "x"}]}}}'
  kubectl -n kube-system create configmap coredns-custom
  providers '{aescbc: {keys: [{name: a, secret: c2hvcnQ=}]}}, '
  chmod 666 config/*.yaml config/kubelet/*
  mount -t tmpfs -o ro tmpfs backups
  exits 1 'no backup was written' coracle backup --file --data-dir data backups/manual
  kubectl -n kube-system create configmap kube-dns --from-literal 'stubDomains={"shop.test": ["127.0.0.1:1"]}'
  while sleep 1; do busybox nslookup -type=a "pay$RANDOM.shop.test." 10.96.0.10 || true; done &>/dev/null &
  lookups=$!
  kubectl run remote --image absent --overrides '{"spec": {"nodeName": "first"}}'
  # Only the host's own namespace can lower this limit, so files stand in for the kernel's.
  conntrack=/proc/sys/net/netfilter/nf_conntrack
  for name in count max; do echo 1000 >$name && mount --bind $name ${conntrack}_$name; done
  ip route add 10.96.0.4/32 dev eth0
  gateway=$(ip route show default)
  ip route del default
  nft 'add table inet test; add chain inet test user; add chain inet test input { type filter hook input priority 0; policy drop; }
    add rule inet test input iif lo accept; add rule inet test input ct state established accept
    add rule inet test input jump user; add rule inet test user tcp dport { 22, 8000-8080 } accept'
  kubectl create -f - <<END
{apiVersion: v1, kind: Node, metadata: {name: twin}, spec: {podCIDR: $(kubectl get node first -o 'jsonpath={.spec.podCIDR}')},
  status: {addresses: [{type: InternalIP, address: 192.0.2.99}]}}
END
  reports PodNetworkDegraded 'of node twin: it overlaps'
  kubectl delete node twin
  reports WorkFailing 'failed to pull from the registry docker.io'
  kubectl delete pod remote
  reports ConfigIgnored 'coredns-custom has no effect'
  reports ConfigRejected 'keeping the previous configuration'
  reports BackupFailing 'the latest automatic backup failed'
  holds status.txt 'coracle backup` failed or is incomplete'
  reports WorkFailing 'the log repeats: an automatic backup failed'
  reports DnsUpstreamFailing 'these name servers fail or do not respond: 127.0.0.1'
  reports HostNetworkDegraded 'the host has lost its default route'
  reports HostNetworkDegraded 'the route to 10.96.0.4/32 through eth0'
  reports HostNetworkDegraded 'the conntrack table is full'
  reports IngressPortBlocked 'drops connections from other machines to port 80'
  says 'fail fail fail fail' benchmark '1.1.1|1.1.21|1.2.27|4.1.9'
  eventually status
  says 'No problem was found, but see the' status
  # The firewall of the first node is no outage for the pods of the second.
  second=$PWD/data/local-nodes/node-2
  says 'yes, ' nsenter -t "$(cat "$second/lock")" -n -m coracle net status --data-dir "$second"

  apply_remedy HostNetworkDegraded
  apply_remedy HostNetworkDegraded
  umount ${conntrack}_{count,max}
  xargs ip route add <<<"$gateway"
  kill "$lookups"
  kubectl -n kube-system delete configmap coredns-custom kube-dns
  providers "{aescbc: {keys: [{name: a, secret: $(head -c 32 /dev/urandom | base64)}]}}, "
  umount -l backups
  coracle backup --file --data-dir data manual.backup
  nft add rule inet test user tcp dport 80 accept
  recovers
  says pass benchmark 1.2.27
  nft delete table inet test
}

# No node takes pods, a key is gone, a firewall drops what pods send each other, and the node can store no image.
no_place() {
  kubectl cordon first node-2
  mv data/pki/encryption.key .
  nft 'add table inet test; add chain inet test forward { type filter hook forward priority 0; }
    add rule inet test forward tcp dport 1024-32767 drop'
  mount --bind -o ro data/node/images data/node/images
  kubectl run absent --image absent --image-pull-policy Never --overrides '{"spec": {"nodeName": "first"}}'
  reports DataAtRisk 'the key that its secrets are encrypted with is gone'
  reports PodTrafficFailing 'a new pod cannot connect to another'
  nft 'flush table inet test; add rule inet test forward ct status dnat drop
    add chain inet test input { type filter hook input priority 0; }
    add rule inet test input ip daddr != 127.0.0.1 tcp dport 80 reject with tcp reset'
  reports PodTrafficFailing 'through DNAT'
  reports IngressFailing ':80: Connection refused'
  nft delete table inet test
  reports PodsFailing 'Read-only file system'
  finds NoSchedulableNode '2 nodes (first, node-2): node(s) were unschedulable'
  apply_remedy NoSchedulableNode
  kubectl uncordon node-2
  mv encryption.key data/pki
  umount -l data/node/images
  recovers
  kubectl delete pod absent
}

# Pods cannot reach the API, processes and Service addresses are used up, and volumes are gone.
used_up() {
  kubectl create -f - <<END
{apiVersion: v1, kind: List, items: [
  {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: files},
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}},
  {apiVersion: v1, kind: Pod, metadata: {name: files}, spec: {nodeSelector: {kubernetes.io/hostname: first},
    terminationGracePeriodSeconds: 0, volumes: [{name: v, persistentVolumeClaim: {claimName: files}}],
    containers: [{name: a, image: 'busybox:1', command: [sleep, '9999'], volumeMounts: [{name: v, mountPath: /v}]}]}}]}
END
  kubectl wait --for condition=Ready pod/files --timeout 180s
  rmdir data/volumes/pvc-*
  echo volumes >data/node/volumes-disk
  mount --bind -o ro data/lock data/lock
  for number in {1..13}; do kubectl create service clusterip "filler-$number" --tcp 80 2>/dev/null || break; done
  nft 'add table inet test; add chain inet test input { type filter hook input priority 0; }
    add rule inet test input iifname "cor*" tcp dport 6443 reject with tcp reset'
  reports PodTrafficFailing 'a new pod cannot connect to the API'
  nft delete table inet test
  instance=$(sed -n 's/.*"instance": *"\([^"]*\)".*/\1/p' data/cluster.json)
  limit=$(find /sys/fs/cgroup/{,pids/}"${instance:?}" -path '*/kubepods/pids.max' 2>/dev/null || true)
  usual=$(cat "$limit")
  echo 1 >"$limit"
  reports PodsFailing 'have reached their limit of 1 processes'
  echo "$usual" >"$limit"
  reports ServiceRangeFull 'the Service range 10.96.0.0/28 is full'
  reports DataAtRisk 'was deleted while a pod uses it'
  reports DataAtRisk 'data/lock: Read-only file system'
  reports DiskFailing "the volumes' disk is not mounted"
  rm data/node/volumes-disk
  umount data/lock
  kubectl delete pod/files pvc/files
  kubectl get services -o name | grep filler | xargs coracle kubectl delete
  rm ./*.txt
}

# The node is cut off, its disk is full, and other programs have its port, its tables and its CNI configuration.
cut_off() {
  echo '{"cniVersion": "1.0.0", "name": "stale", "type": "multus-shim"}' >cni/00-multus.conf
  install /bin/false plugins/multus-shim
  kubectl run plain --image busybox:1 --annotations shop.test/network=a --overrides '{"spec": {"nodeName": "first"}}' -- sleep 1000
  ip rule add to "$(kubectl get node node-2 -o 'jsonpath={.spec.podCIDR}')" blackhole priority 7
  nft 'add table inet test; add chain inet test input { type filter hook input priority -10; }
    add rule inet test input tcp dport 80 reject with tcp reset'
  mkdir -p data/volumes
  mount -t tmpfs -o nr_blocks=1 tmpfs data/volumes
  echo full >data/volumes/filler
  busybox httpd -f -p 443 -h manifests &
  rival=$!
  eventually bash -c '</dev/tcp/127.0.0.1/443'
  kubectl create ingress secure --rule 'secure.test/*=web:80,tls'
  echo 'kind: [' >manifests/broken.yaml
  kubectl create -f - <<END
{apiVersion: apiregistration.k8s.io/v1, kind: APIService, metadata: {name: v1.away.test},
  spec: {group: away.test, version: v1, groupPriorityMinimum: 9, versionPriority: 9, service: {namespace: default, name: away}}}
END
  webhook storage.k8s.io storageclasses CREATE
  kubectl delete storageclass local-path
  reports SandboxesFailing 'new pods get no sandbox, such as default/'
  reports PodNetworkDown 'Probing the pod network of node node-2 failed'
  reports IngressFailing 'the Ingress proxy does not answer: port 80'
  reports IngressPortUnavailable 'the Ingress proxy does not serve port 443'
  reports DiskFailing "the disk takes no write: $PWD/data/volumes"
  reports ManifestNotApplied broken.yaml
  reports ApiServiceDown 'APIService v1.away.test is not available' apiservice/v1.away.test
  reports WriteRefused 'StorageClass local-path'
  reports WebhookDown 'webhook storageclasses.shop.test'

  # A table with an owner lasts as long as that process.
  exec {tables}> >(nft -i)
  nft list tables ip | grep -E '(proxy|policy)$' | sed 's/.*/delete &; add & { flags owner; }/' >&"$tables"
  reports ServiceRulesFailing 'the rules of Services are outdated'
  reports PolicyRulesFailing 'NetworkPolicies are not enforced'
  reports DnsFailing 'does not resolve kubernetes.default'
  shows doctor.txt 'ok      firewall' coracle doctor --data-dir data
  echo 'add table ip locked { flags owner; }; add chain ip locked pods { type filter hook forward priority 0; policy drop; }' >&"$tables"
  shows doctor.txt 'warning firewall' coracle doctor --data-dir data

  exec {tables}>&-
  kill "$rival"
  rm cni/00-multus.conf manifests/broken.yaml
  ip rule del priority 7
  nft delete table inet test
  umount -l data/volumes
  apply_remedy ApiServiceDown
  kubectl delete validatingwebhookconfiguration/storageclasses
  recovers

  # The test sandboxes leave nothing behind.
  kubectl delete pod odd
  eventually exits 1 '' compgen -G '/var/log/pods/coracle-probe*'
}

# The Ingress proxy hangs. It is replaced after half a minute, so all readers ask at once.
hung_proxy() {
  pgrep -f '^coracle ingress-proxy' --parent "$server" | xargs kill -STOP
  eventually exits 1 'loops failed' kubectl get --raw /livez
  (status >status.txt & why >why.txt & alerts >alerts.txt & wait)
  reports LoopStuck '"Ingress proxy" has made no progress'
}

# The disk of the store hangs.
hung_store() {
  fsfreeze -f data/store
  exits 1 '' kubectl create configmap during --request-timeout 1s
  reports StoreFailing 'a write has not ended'
  exits 1 '[-]etcd failed' kubectl get --raw /livez
  exits 1 '[-]etcd-readiness failed' kubectl get --raw /readyz
  says Unhealthy kubectl get componentstatus etcd-0
  fsfreeze -u data/store
  recovers
  exits 1 '' grep Unhealthy <(kubectl get componentstatuses)
}

for group in new_pods risks no_place used_up cut_off hung_proxy hung_store; do "$group"; done

kill "$server" && wait "$server"
exits 1 'is not running' status
umount data/store
coracle reset --keep-engine=false --data-dir data --yes
