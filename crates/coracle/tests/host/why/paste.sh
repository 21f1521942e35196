#!/usr/bin/env bash
# Makes each mistake for which `why` prints a command, pastes that command, and waits until the problem is gone.
set -euo pipefail
coracle=$1
image=$2

# usage: eventually COMMAND...
eventually() {
  until "$@" >last.txt 2>&1; do
    [ $SECONDS -lt 600 ] || { echo "gave up on: $*" && cat last.txt && exit 1; }
    sleep 0.3
  done
}
k() { kubectl -n paste "$@"; }
why() { "$coracle" why -n paste --exit-code "$1"; }
remedy() { { why "$1" || true; } | sed -n -E 's/^  - ([^`]*: )?((kubectl|echo) .*)/\2/p' | grep -F -- "$2" >remedy.sh; }
is_solved() { why "$1" || [ -z "$(k get --ignore-not-found "$1")" ]; }

# usage: pastes OBJECT PART_OF_THE_COMMAND
pastes() {
  eventually remedy "$1" "$2"
  timeout 300 sh -e remedy.sh
  eventually is_solved "$1"
}

# usage: workload KIND NAME PROGRAM SPEC
workload() {
  k apply -f - <<END
---
{apiVersion: apps/v1, kind: $1, metadata: {name: $2}, spec: {$4 selector: {matchLabels: {app: $2}},
  template: {metadata: {labels: {app: $2}}, spec: {terminationGracePeriodSeconds: 0,
    containers: [{name: a, image: "$image", command: [$3, "9999"]}]}}}}
END
}

kubectl create namespace paste
eventually k get serviceaccount default

workload Deployment app sleep 'replicas: 0,'
pastes deployment/app 'kubectl scale'
workload Deployment paused sleep 'paused: true,'
pastes deployment/paused 'rollout resume'

workload StatefulSet stuck absent ''
eventually k get pod stuck-0
workload StatefulSet stuck sleep ''
pastes statefulset/stuck 'kubectl delete'

k create configmap held
k patch configmap held -p '{"metadata": {"finalizers": ["example.test/gone"]}}'
k delete configmap held --wait=false
pastes configmap/held 'kubectl patch'

k create -f - <<END
---
{apiVersion: v1, kind: List, items: [
  {apiVersion: v1, kind: PersistentVolume, metadata: {name: paste},
    spec: {capacity: {storage: 1Mi}, accessModes: [ReadWriteOnce], hostPath: {path: /tmp}}},
  {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {storageClassName: "", volumeName: paste,
    accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}]}
END
k wait --for=jsonpath='{.status.phase}'=Bound pvc/data --timeout=300s
k delete pv/paste --wait=false
pastes pv/paste 'kubectl delete pvc'

k create ingress elsewhere --rule='paste.test/*=web:80'
eventually remedy ingress/elsewhere 'kubectl -n fine'
sh -e remedy.sh
eventually why ingress/elsewhere
k create ingress class --class=nginx --rule='class.paste.test/*=web:80'
pastes ingress/class IngressClass

node=$(kubectl get nodes -o name)
kubectl cordon "$node"
pastes "$node" uncordon
