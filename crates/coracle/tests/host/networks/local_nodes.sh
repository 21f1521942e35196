#!/bin/sh
# The scenario of every backend, on the nodes of `coracle up --nodes`. Needs busybox only, so that it also runs in a guest.
# usage: local_nodes.sh FLAGS OF coracle up...     in a directory with the OCI layout `image`
set -eu
export KUBECONFIG="$PWD/kubeconfig"
image=images.test/busybox:1.0

kubectl() { coracle kubectl "$@"; }
apply() { echo "$1" >object.json && kubectl apply -f object.json; }
fields() { kubectl get "$1" "$2" -o "jsonpath={$3}"; }
agent() { coracle node ls --data-dir data | awk -v "node=$1" '$1 == node { print $4 }'; }

# Repeats a command until it prints the first argument.
prints() {
  expected=$1 deadline=$(($(date +%s) + ${WAIT_SECONDS:-180}))
  shift
  until output=$("$@" 2>&1) && [ "$output" = "$expected" ]; do
    if [ "$(date +%s)" -gt "$deadline" ]; then
      tail -n 30 coracle.log
      { ip route; kubectl get nodes; kubectl get pods -o wide; kubectl get endpoints; coracle node ls --data-dir data; } || true
      printf '%s printed "%s", not "%s"\n' "$*" "$output" "$expected"
      exit 1
    fi
    sleep 0.3
  done
}

# A web server with its Service, both named after the node.
run_server() {
  apply '{"apiVersion": "v1", "kind": "Service", "metadata": {"name": "'"$1"'"},
    "spec": {"selector": {"node": "'"$1"'"}, "ipFamilyPolicy": "PreferDualStack", "ports": [{"port": 80}]}}'
  apply '{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "'"$1"'", "labels": {"node": "'"$1"'"}},
    "spec": {"nodeName": "'"$1"'", "terminationGracePeriodSeconds": 0, "containers": [{"name": "web", "image": "'$image'",
      "command": ["sh", "-c", "hostname >/tmp/index.html; exec httpd -f -h /tmp"]}]}}'
  prints true fields pod "$1" '.status.containerStatuses[0].ready'
}

get() {
  case $2 in *:*) host="[$2]" ;; *) host=$2 ;; esac
  kubectl exec "$1" -- sh -c "timeout ${REQUEST_SECONDS:-3} /bin/wget -qO- 'http://$host/' 2>/dev/null || echo blocked" 2>/dev/null
}

reaches() {
  for target in $(fields pod "$2" '.status.podIPs[*].ip') $(fields service "$2" '.spec.clusterIPs[*]') "$2.default.svc.cluster.local"; do
    prints "$2" get "$1" "$target"
  done
}

has_new_agent() { case $(agent "$1") in "$2" | -) echo no ;; *) echo yes ;; esac }
count_routes() { { ip route; ip -6 route; } | grep -c "^$1 " || true; }

coracle up --nodes 2 --node-name node-1 --data-dir data --resolv-conf= "$@" >coracle.log 2>&1 &
until grep -qs '^Ready after' coracle.log; do
  kill -0 $! || { cat coracle.log; exit 1; }
  sleep 0.2
done
coracle image load image --name $image --data-dir data
prints default fields serviceaccount default .metadata.name
run_server node-1
run_server node-2
reaches node-1 node-2

coracle node add --data-dir data
run_server node-3
reaches node-2 node-3
reaches node-3 node-1

apply '{"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "only-3"}, "spec": {
  "podSelector": {"matchLabels": {"node": "node-2"}}, "ingress": [{"from": [{"podSelector": {"matchLabels": {"node": "node-3"}}}]}]}}'
for ip in $(fields pod node-2 '.status.podIPs[*].ip'); do prints blocked get node-1 "$ip"; done

killed=$(agent node-2)
kill -KILL "$killed"
prints yes has_new_agent node-2 "$killed"
reaches node-2 node-3
reaches node-3 node-2

cidr=$(fields node node-3 .spec.podCIDR)
prints 1 count_routes "$cidr"
coracle node rm node-3 --data-dir data
prints 0 count_routes "$cidr"
reaches node-2 node-1
echo "addresses: $(fields node node-2 '.status.addresses[0].address') $(fields pod node-2 '.status.podIPs[*].ip')"
