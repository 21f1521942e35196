# shellcheck shell=bash
# Named clusters and --apply. The cgroups of a cluster are named after its path, and are shared with other tests.
one=one-$RANDOM$RANDOM two=two-$RANDOM$RANDOM home=/var/lib/coracle-clusters
exits 2 'lower-case letters' coracle up --name ../x --detach
says 'there is no cluster absent' coracle cluster rm absent
printf '%s\n' 'kind: Cluster' 'apiVersion: kind.x-k8s.io/v1alpha4' 'kubeadmConfigPatches:' '- |' '  apiVersion: kubeadm.k8s.io/v1beta3' >kind.yaml
exits 2 'HOST_PORT:PORT for extraPortMappings' coracle up --name absent --config kind.yaml

# The disk has room for the flags but not for the log, and then for neither.
mkdir -p $home
mount -t tmpfs -o nr_blocks=1 tmpfs $home
exits 1 'is full' coracle up --name "$one" --detach --no-node
echo full >$home/.filler
exits 1 'No space left' coracle up --name "$one" --detach --no-node
[[ ! -e $home/$one ]]
umount $home

mkdir manifests
echo '{apiVersion: shop.test/v1, kind: Order, metadata: {name: first, namespace: shop}}' >manifests/a.yaml
cat >manifests/z.yaml <<END
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: orders.shop.test}, spec: {group: shop.test,
  names: {kind: Order, plural: orders}, scope: Namespaced, versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]}}
END
echo 'kind: [' >manifests/broken.yaml

# Of two starts at once, one wins.
start() { coracle up --name "$one" --detach --apply manifests --registry-port 5001; }
start >first.log 2>&1 &
start >second.log 2>&1 || true
wait
cat first.log second.log
says 1 sh -c "cat first.log second.log | grep -c 'The context .coracle-$one'"
grep -E 'in use by another command|running already' first.log second.log
kubectl get order first -n shop
says broken.yaml coracle status

rm manifests/a.yaml
coracle load -i ../busybox
cat >manifests/broken.yaml <<END
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: app}, spec: {volumes: [{name: data, persistentVolumeClaim: {claimName: data}}],
  containers: [{name: app, image: 'busybox:1', command: [httpd, -f, -h, /data], volumeMounts: [{name: data, mountPath: /data}]}]}}
END
eventually kubectl exec app -- sh -c 'echo kept >/data/file'
says kept cat "$home/$one"/data/node/kubelet/pods/*/volumes/kubernetes.io~local-volume/pvc-*/file
eventually exits 1 '' bash -c 'coracle status | grep broken.yaml'
kubectl get order first -n shop
eventually kubectl exec app -- wget -qO- host.coracle.internal:10256/healthz

exits 1 'in use' coracle up --name "$two" --detach --no-node --listen 127.0.0.1:6443
[[ $(ls $home) == "$one" ]]

coracle cluster stop --now "$one"
eventually exits 1 '' pgrep -r D,R,S 'coracle|httpd'
# A stale process ID names a bystander, here this shell.
printf %s $$ >"$home/$one/data/lock"
says Stopped coracle cluster ls
exits 1 "coracle cluster start $one" coracle kubectl --context "coracle-$one" get nodes
coracle cluster stop --now "$one"

exits 1 "coracle cluster rm $one" coracle up --name "$one" --node-name other

# The stopped cluster keeps its port, networks, flags and context.
says 127.0.0.1:6444 coracle up --name "$two" --detach
(cd / && says localhost:5001 coracle cluster start "$one")
eventually says kept kubectl --context "coracle-$one" exec app -- cat /data/file
exits 1 'not found' kubectl --context "coracle-$two" get pod app
says 'Ready after' coracle cluster logs "$one"

echo mine >"$home/$two/data/notes"
coracle cluster rm "$two"
[[ $(find "$home/$two" -type f) == */data/notes ]]

coracle cluster stop --now "$one"
(cd / && exec coracle up --name "$one" --no-node) >foreground.log 2>&1 &
eventually grep 'Ready after' foreground.log
[[ /proc/$!/cwd -ef . ]]
grep -e --no-node "$home/$one/start.json"
eventually exits 1 'not found' kubectl get configmap -n kube-public local-registry-hosting
says pvc- coracle cluster rm "$one"
[[ ! -e $home/$one && -z $(coracle cluster ls -q) ]]
