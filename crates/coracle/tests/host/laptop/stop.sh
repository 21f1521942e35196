# shellcheck shell=bash
# Each command that keeps volumes gives containers their hooks, signals and grace periods.
name=stop-$RANDOM$RANDOM
data=/var/lib/coracle-clusters/$name/data
mkdir saved
coracle up --name "$name" --detach --node-name first --nodes 2
coracle load -i ../busybox

# Prints a container's fields. It notes its stop signal in saved/FILE. usage: container NAME FILE
container() {
  echo "name: $1, image: 'busybox:1', volumeMounts: [{name: saved, mountPath: /saved}],
    command: [sh, -c, 'trap \"echo $1 >>/saved/$2; exit 143\" TERM; httpd -h /saved; touch /saved/up-$1-$2; sleep 999 & wait']"
}
mkdir saved/cgi-bin
printf '#!/bin/sh\necho hook >>/saved/second; echo\n' >saved/cgi-bin/drain
chmod +x saved/cgi-bin/drain
volumes="volumes: [{name: saved, hostPath: {path: $PWD/saved}}]"
kubectl apply -f - <<END
{apiVersion: v1, kind: Pod, metadata: {name: db}, spec: {nodeName: first, $volumes,
  initContainers: [{$(container sidecar first), restartPolicy: Always}],
  containers: [{$(container db first), lifecycle: {preStop: {exec: {command: [sh, -c, 'echo hook >>/saved/first']}}}}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: driver}, spec: {nodeName: first, $volumes,
  containers: [{$(container driver first), securityContext: {privileged: true}}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {nodeName: node-2, $volumes, containers: [{$(container web second),
  ports: [{name: http, containerPort: 80}], lifecycle: {preStop: {httpGet: {port: http, path: /cgi-bin/drain}}}}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: deaf}, spec: {nodeName: first, terminationGracePeriodSeconds: 1,
  containers: [{name: deaf, image: 'busybox:1', command: [sleep, 1d], lifecycle: {preStop: {exec: {command: [sleep, 1d]}}}}]}}
END
started() { for each in "$@"; do eventually rm "saved/up-$each"; done; }
has_saved() { says "[$2]" echo "[$(xargs <"saved/$1")]" && rm "saved/$1"; }

started {sidecar,db,driver}-first web-second
says 'for pods to stop: default/web' coracle node stop node-2
has_saved second 'hook web'
coracle node start node-2
started web-second

# An existing Node without this label, as release 0.4.0 made it, may run pods that avoid control planes.
role=node-role.kubernetes.io/control-plane
says unlabeled kubectl label node first $role-
says 'for pods to stop: default/db' coracle cluster stop "$name"
has_saved first 'hook db sidecar driver'
has_saved second 'hook web'
for command in why 'why pod/db' status dashboard 'kubectl get nodes'; do
  # shellcheck disable=SC2086
  exits 1 "coracle cluster start $name" coracle $command
done
says 'nodes: 2' coracle config show

coracle cluster start "$name"
started {sidecar,db,driver}-first web-second
[[ -z $(kubectl get nodes -l $role -o name) ]]
eventually says '1 true' kubectl get pod driver -o 'jsonpath={..restartCount} {..ready}'
says 'code 143' coracle why pod/driver --exit-code

coracle node stop --now node-2
[[ ! -e saved/second ]]
coracle node rm node-2
coracle load -i ../busybox --data-dir "$data"
coracle run --data-dir "$data" -d --rm --network none --stop-signal USR1 -v /anonymous -v "$PWD/saved:/saved" busybox:1 \
  sh -c 'trap "echo saved >/anonymous/dump; exit" USR1; touch /saved/up-engine; sleep 999 & wait'
started engine
kill "$(<"$data/lock")"
eventually says Stopped coracle cluster ls
coracle reset --keep-engine=false --yes --keep-volumes --data-dir "$data"
has_saved first 'hook db sidecar driver'
says saved find "$data/engine/volumes" -name dump -exec cat {} +
coracle reset --keep-engine=false --yes --data-dir "$data"
