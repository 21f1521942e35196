# shellcheck shell=bash
# This script is the operator of a Store. It runs a pod for each shard, and deletes the PVC of a shard that is dropped.
k create -f - <<END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: stores.example.com}
spec:
  {group: example.com, scope: Namespaced, names: {plural: stores, kind: Store},
   versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}
END
echo '{"apiVersion": "example.com/v1", "kind": "Store", "metadata": {"name": "db"}, "spec": {"shards": 1}}' >store.json
eventually k create -f store.json
reconcile() {
  shards=$(k get store db -o 'jsonpath={.spec.shards}')
  k scale statefulset db --replicas "$shards"
  k delete pvc "data-db-$shards" --ignore-not-found
}

workload db db 'exec sleep 1d'
k create configmap dump --from-literal pod=db-0 --from-literal days=30
backup shards.backup --file

k patch store db --type merge -p '{"spec": {"shards": 2}}'
reconcile
eventually k exec db-1 -- sh -c 'echo order >rows'
rows=$(dir_of data-db-1)/rows
volume=$(k get pvc data-db-1 -o 'jsonpath={.spec.volumeName}')
k patch configmap dump -p '{"data": {"days": "0"}}'
k delete pod db-0
eventually k exec db-0 -- touch /running

# The restore removes this pod, whose hook takes longer than a forced deletion would allow.
mkdir saved
k create -f - <<END
---
{apiVersion: v1, kind: Pod, metadata: {name: later}, spec: {terminationGracePeriodSeconds: 600,
  volumes: [{name: saved, hostPath: {path: "$PWD/saved"}}],
  containers: [{name: main, image: "$image", volumeMounts: [{name: saved, mountPath: /saved}],
    command: [sh, -c, 'trap exit TERM; sleep 1d & wait'],
    lifecycle: {preStop: {exec: {command: [sh, -c, 'sleep 5; touch /saved/hook']}}}}]}}
END
eventually k exec later -- true

stop TERM
exits 3 'Failed:   all volumes and images need a running cluster' backup stopped.backup
says "$volume of PVC shards/data-db-1 gets the reclaim policy Retain" restore shards.backup --replace
start
reconcile

eventually says 'Released Retain' k get pv "$volume" -o 'jsonpath={.status.phase} {.spec.persistentVolumeReclaimPolicy}'
says order cat "$rows"
says 30 k get configmap dump -o 'jsonpath={.data.days}'
eventually k exec db-0 -- test -e /running
eventually test -e saved/hook

# Only an explicit flag deletes the data of a retained volume.
eventually says 'coracle unretain' coracle status --data-dir data
says '--delete-released deletes its data' coracle unretain --data-dir data
says Delete k get pv "$(k get pvc data-db-0 -o 'jsonpath={.spec.volumeName}')" -o 'jsonpath={.spec.persistentVolumeReclaimPolicy}'
says order cat "$rows"
coracle unretain --data-dir data --delete-released
eventually test ! -e "$rows"
says 'No volume is retained' coracle unretain --data-dir data
