forwarding=$(cat /proc/sys/net/ipv4/ip_forward)
load
mkdir www
echo page > www/index.html
c run -d --name web -p 8080:80 -v ./www:/www busybox httpd -f -h /www > /dev/null
c create --name waiting busybox echo still here > /dev/null
pid=$(field web .State.Pid)

up() {
    rm -f up.log
    "$CORACLE" up --data-dir "$DATA" "$@" > up.log 2>&1 &
    cluster=$!
    eventually 'Ready after' cat up.log
}
kubectl() { "$CORACLE" kubectl --kubeconfig "$DATA/admin.kubeconfig" "$@"; }
parent=coracle-test-$SRANDOM
up --container-id-prefix cri-o --docker-cgroup-parent "/$parent/docker"
kubectl apply -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: pod}
spec:
  containers:
  - name: main
    image: busybox
    imagePullPolicy: Never
    command: [sh, -c, 'echo pod > /tmp/index.html; httpd -f -h /tmp']
    ports: [{containerPort: 80, hostPort: 8081}]
END
eventually Running kubectl get pod pod
exits 0 '^cri-o://[0-9a-f]{64}$' kubectl get pod pod -o 'jsonpath={.status.containerStatuses[0].containerID}'
exits 0 '^coracle://' kubectl get nodes -o 'jsonpath={.items[0].status.nodeInfo.containerRuntimeVersion}'
pod_ip=$(kubectl get pod pod -o 'jsonpath={.status.podIP}')
eventually '^pod$' c run --rm busybox wget -qO- "http://$pod_ip"
prints page kubectl exec pod -- wget -qO- "http://$HOST:8080"

# A neighbor with a route reaches only what is published, also if the firewall accepts its packets.
attach outside 203.0.113
kubectl apply -f - <<END
{apiVersion: v1, kind: Service, metadata: {name: lan}, spec: {type: NodePort, ports: [{port: 80, nodePort: 30081}]}}
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: lan, labels: {kubernetes.io/service-name: lan}},
  addressType: IPv4, ports: [{name: "", port: 80}], endpoints: [{addresses: [$NEIGHBOR]}]}
END
eventually "^$HOST\$" on outside curl -sS --max-time 2 203.0.113.1:30081/cgi-bin/client
prints pod on outside curl -sS --max-time 20 203.0.113.1:8081
iptables -I FORWARD -i outside -j ACCEPT
for closed in "$pod_ip" "$(kubectl get service lan -o 'jsonpath={.spec.clusterIP}')" "${pod_ip%.*}.1:9153"; do
    get -o /dev/null "$closed"
    exits 28 '' on outside curl -sS --max-time 1 "$closed"
done
iptables -D FORWARD -i outside -j ACCEPT
ip link delete outside
ip netns delete outside

# No socket reserves the cluster's ports.
exits 125 'in use by the hostPort of a pod' c run --rm -p 8081:80 busybox true
kubectl create service nodeport closed --tcp 80 --node-port 30080
eventually 'in use by a Service' c run --rm -p 30080:80 busybox true
c run --rm -p 8081-8082:80 -p 30080:80/udp busybox true
prints $'waiting\nweb' c ps -a --format '{{.Names}}'
kubectl delete pod pod --grace-period 1

# The runtime collects unused layers when it starts. The containers hold the only reference to theirs.
exits 1 'container' c rmi busybox
eventually 'is used by container' c image rm busybox
c stop -t 0 web
c rmi -f busybox
c start web
pid=$(field web .State.Pid)
exits 0 ":/$parent/docker/$(field web .Id)" cat "/proc/$pid/cgroup"
kill -TERM $cluster
wait $cluster
up --proxy-mode iptables
prints 'still here' c start -a waiting
prints "$pid" field web .State.Pid
prints page get 127.0.0.1:8080

# In iptables mode, the node port is in no table of ours.
load
eventually '^0$' sh -c 'nft list tables | grep -c "proxy$" || true'
exits 125 'in use by a Service' c run --rm -p 30080:80 busybox true
kill -TERM $cluster
wait $cluster

# By default, a reset removes only the cluster.
c run --rm --network none -v ledger:/data busybox sh -c 'echo rows >/data/table'
c tag busybox localhost:5000/built
exits 0 'were kept.*--keep-engine=false' c reset --yes
[[ ! -e $DATA/store ]]
prints "$pid" field web .State.Pid
prints page get 127.0.0.1:8080
prints rows c run --rm --network none -v ledger:/data localhost:5000/built cat /data/table

cgroups=$(cgroups)
c reset --keep-engine=false --yes
eventually 'No such file' ls "/proc/$pid"
[[ ! -e $DATA ]]
for cgroup in $cgroups /sys/fs/cgroup/{,*/}"$parent"; do [[ ! -e $cgroup ]] || fail "$cgroup was kept"; done
# iptables keeps its own tables.
exits 1 '' sh -c 'nft list tables | grep -vE " (nat|filter)$"'
exits 1 '' sh -c 'nft list ruleset | grep -iE "coracle|kube|ceng"'
prints "$forwarding" cat /proc/sys/net/ipv4/ip_forward
exits 1 '' grep -E 'ceng|cor' /proc/net/dev
