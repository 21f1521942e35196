#!/usr/bin/env bash
# Makes each mistake for which `why` prints a command, pastes that command, and waits until the problem is gone.
set -euo pipefail
coracle=$1
image=$2
serve='httpd, -f'

# usage: eventually COMMAND...
eventually() {
  local deadline=$((SECONDS + 90))
  until "$@" >last.txt 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "gave up on: $*" && cat last.txt why.txt && exit 1; }
    sleep 0.3
  done
}
k() { kubectl -n paste "$@"; }
why() { "$coracle" why -n paste --exit-code "$1"; }
remedy() { { why "$1" || true; } | tee why.txt | sed -n -E 's/^  - ([^`]*: )?((kubectl|echo) .*)/\2/p' | grep -F -- "$2" >remedy.sh; }
is_solved() { why "$1" || [ -z "$(k get --ignore-not-found "$1")" ]; }

# usage: pastes OBJECT PART_OF_THE_COMMAND
pastes() {
  eventually remedy "$1" "$2"
  timeout 90 sh -e remedy.sh
  eventually is_solved "$1"
}

# usage: workload KIND NAME COMMAND SPEC
workload() {
  k apply -f - <<END
---
{apiVersion: apps/v1, kind: $1, metadata: {name: $2}, spec: {$4 selector: {matchLabels: {app: $2}},
  template: {metadata: {labels: {app: $2}}, spec: {terminationGracePeriodSeconds: 0,
    containers: [{name: a, image: "$image", command: [$3]}]}}}}
END
}

kubectl create namespace paste
eventually k get serviceaccount default
eventually kubectl get serviceaccount default

workload Deployment app "$serve" 'replicas: 0,'
pastes deployment/app 'kubectl scale'
workload Deployment paused "$serve" 'paused: true,'
pastes deployment/paused 'rollout resume'

workload StatefulSet stuck absent ''
eventually k get pod stuck-0
workload StatefulSet stuck "$serve" ''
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
    accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}},
  {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: used},
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}},
  {apiVersion: v1, kind: Pod, metadata: {name: user}, spec: {terminationGracePeriodSeconds: 0,
    containers: [{name: a, image: "$image", command: [$serve]}], volumes: [{name: v, persistentVolumeClaim: {claimName: used}}]}}]}
END
k wait --for=jsonpath='{.status.phase}'=Bound pvc/data pvc/used --timeout=90s
k delete pv/paste --wait=false
pastes pv/paste 'kubectl delete pvc'
k delete pvc/used --wait=false
pastes pvc/used 'kubectl delete pod'

openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout jane.key -subj /CN=jane -out jane.csr
k create -f - <<END
---
{apiVersion: certificates.k8s.io/v1, kind: CertificateSigningRequest, metadata: {name: jane},
  spec: {signerName: kubernetes.io/kube-apiserver-client, usages: [client auth], request: $(base64 -w0 jane.csr)}}
END
pastes csr/jane 'certificate approve'

kubectl run web --image "$image" --port 80 --expose --command -- httpd -f
k create ingress elsewhere --rule='paste.test/*=web:80'
pastes ingress/elsewhere 'kubectl -n default'
k create ingress class --class=nginx --rule='class.paste.test/*=web:80'
pastes ingress/class IngressClass

node=$(kubectl get nodes -o name)
kubectl cordon "$node"
pastes "$node" uncordon
