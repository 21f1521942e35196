# shellcheck shell=bash
# `status` and `why` find nothing in a healthy cluster, and find what its objects do not show.
name=health-$RANDOM$RANDOM
coracle up --name "$name" --detach --node-name first
coracle load -i ../busybox

kubectl apply -f - <<END
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: databases.shop.test}, spec: {group: shop.test,
  names: {kind: Database, plural: databases}, scope: Namespaced, versions: [{name: v1, served: true, storage: true,
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}
END
echo '{apiVersion: shop.test/v1, kind: Database, metadata: {name: main}, status: {conditions: [{type: Ready, status: "True"}]}}' >main.yaml
eventually kubectl apply -f main.yaml
owned_by() {
  echo "ownerReferences: [{apiVersion: shop.test/v1, kind: Database, name: $1, uid: $(kubectl get database "$1" -o 'jsonpath={.metadata.uid}')}]"
}
kubectl apply -f - <<END
{apiVersion: shop.test/v1, kind: Database, metadata: {name: shard, $(owned_by main)}}
---
{apiVersion: v1, kind: Pod, metadata: {name: web, labels: {app: web, mode: rw}, $(owned_by main)},
  spec: {containers: [{name: web, image: 'busybox:1', command: [httpd, -f]}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web},
  ports: [{name: http, port: 80}, {name: unused, port: 81}, {name: unnamed, port: 82, targetPort: metrics}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: reads, $(owned_by main)}, spec: {selector: {app: web, mode: ro}, ports: [{port: 80}]}}
END
kubectl create ingress web --rule 'web.test/*=web:80'
eventually coracle why -A --exit-code
kubectl create ingress secure --rule 'secure.test/*=web:80,tls'
eventually coracle status
exits 1 '' grep WARNINGS <(coracle status)
says 'leave the selector as it is' coracle why service/reads

kubectl create ingress unused --rule 'unused.test/*=web:81'
exits 1 'nothing listens' coracle why --exit-code
kubectl apply -f - <<END
{apiVersion: v1, kind: Pod, metadata: {name: shard, $(owned_by shard)}, spec: {containers: [{name: db, image: absent, imagePullPolicy: Never}]}}
END
exits 1 'because pod/shard' coracle why database/main --exit-code
echo '{apiVersion: shop.test/v1, kind: Database, metadata: {name: synced}, status: {inventory: {entries: [{id: default_shard__Pod}]}}}' |
  kubectl apply -f -
exits 1 'because pod/shard' coracle why database/synced --exit-code

says '1 pod: pod/shard in namespace default' coracle status
says 'No problem was found, but see the 1 failing object above.' coracle status

# A restart of the node is no crash, even if admission has refused the Events that say so.
# A pod's times are whole seconds, so only a run that began two seconds earlier is known to be older than the new sandbox.
sleep 2
coracle cluster stop --now "$name"
coracle cluster start "$name"
kubectl wait pod/web --for 'jsonpath={.status.containerStatuses[0].restartCount}=1' --timeout 2m
kubectl wait pod/web --for condition=Ready --timeout 2m
kubectl delete events --all --ignore-not-found
exits 1 '' grep crashing <(coracle why pod/web)
coracle cluster rm "$name"
