#!/usr/bin/env bash
# Exercises a cluster with Helm and the newest kubectl. Arguments: kubeconfig, namespace, image. Runs in `target`.
set -euxo pipefail
export KUBECONFIG=$1
namespace=$2
chart=$(dirname "$0")/chart
wait=(--wait --timeout 120s)
helm() { conda-forge/bin/helm --namespace "$namespace" "$@"; }
kubectl() { debian/usr/bin/kubectl --namespace "$namespace" "$@"; }

# usage: is EXPECTED OBJECT JSONPATH
is() { test "$(kubectl get "$2" -o "jsonpath={$3}")" = "$1"; }
colour='.spec.template.spec.containers[0].env[0].value'

# Installs a CRD and a custom resource together, then runs the hook.
helm install shop "$chart" --set "image=$3" "${wait[@]}"
is 1 deployment/shop .status.availableReplicas
is 1 order/first .spec.count
is 1 job/opening .status.succeeded
helm test shop --logs --timeout 120s | grep 'seen by shop'

# Exec over WebSocket, which also signals EOF on stdin.
output=$(head -c 1000000 /dev/zero | kubectl exec -v=4 -i deployment/shop -- wc -c 2>&1)
[[ $output == *'protocol="v5.channel.k8s.io"'*1000000* ]]

# Server-side apply: another manager's changes conflict, its additions stay, and fields dropped from the chart are removed.
kubectl patch configmap settings -p '{"data": {"colour": "green", "owner": "somebody"}}'
upgrade=(upgrade shop "$chart" --set "image=$3,replicas=2,settings.colour=blue,settings.size=null" --server-side=true "${wait[@]}")
output=$(helm "${upgrade[@]}" 2>&1) && exit 1
[[ $output == *'conflict with "kubectl-patch"'*.data.colour* ]]
helm "${upgrade[@]}" --force-conflicts
is '{"colour":"blue","owner":"somebody"}' configmap/settings .data
is 2 deployment/shop .status.availableReplicas
is blue deployment/shop "$colour"
is 2 order/first .spec.count

helm rollback shop 1 "${wait[@]}"
is '{"colour":"red","owner":"somebody","size":"small"}' configmap/settings .data
is 1 deployment/shop .status.availableReplicas
is red deployment/shop "$colour"

# Helm does not uninstall CRDs.
helm uninstall shop "${wait[@]}"
test "$(kubectl get deployments,configmaps,orders,secrets -o name)" = configmap/kube-root-ca.crt
kubectl delete customresourcedefinition orders.helm.example.com
