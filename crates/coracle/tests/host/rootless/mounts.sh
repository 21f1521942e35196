# shellcheck shell=bash
# The host has /var/log/app, and has gained /var/lib/late since the cluster started. /var/log/link leads there.
run() { coracle run --rm --network none "$@"; }
# usage: create NAME BIND
create() {
  curl -sS --unix-socket api -H content-type:application/json "http://docker/containers/create?name=$1" \
    -d '{"Image": "busybox:1", "Cmd": ["touch", "/m/api"], "HostConfig": {"NetworkMode": "none", "Binds": ["'"$2"'"]}}'
}

run -v /var/log:/log -v /var/lib/late:/late -v /var/log/link:/link busybox:1 touch /log/app/run /late/run /link/link
ls /var/log/app/run /var/lib/late/{run,link}
create app /var/log/app:/m
coracle start --attach app
ls /var/log/app/api
says "does not see the host's" create lost /run/lost:/m
says 'its files are in' create private /var/log/absent:/m
says "/run is not the host's" run -v /run:/m busybox:1 true
says "/var lacks the host's files" run -v /var:/m busybox:1 true

# The mounts of cAdvisor, and of a log collector.
run -v /:/rootfs:ro -v /var/run:/var/run:ro -v /sys:/sys:ro -v /var/lib/docker/:/var/lib/docker:ro busybox:1 ls /var/run/docker.sock
run -v /var/lib/docker:/docker:ro -v /var/lib/docker/containers:/docker/containers:ro busybox:1 \
  ls "/docker/containers/$(coracle inspect -f '{{.Id}}' app)"

# Those of the pods of node-exporter, of a log collector and of Docker in Docker.
eventually kubectl get serviceaccount default
kubectl apply -f - <<<'{apiVersion: v1, kind: Pod, metadata: {name: agent}, spec: {restartPolicy: Never,
  containers: [{name: a, image: "busybox:1", command: [sh, -c, "ls /root/etc /log/pods && touch /docker/a /late/pod"], volumeMounts: [
    {name: root, mountPath: /root}, {name: run, mountPath: /r}, {name: log, mountPath: /log}, {name: late, mountPath: /late},
    {name: docker, mountPath: /docker}]}],
  volumes: [{name: root, hostPath: {path: /}}, {name: run, hostPath: {path: /run}}, {name: log, hostPath: {path: /var/log}},
    {name: late, hostPath: {path: /var/lib/late, type: Directory}}, {name: docker, hostPath: {path: /var/lib/docker}}]}}'
eventually ls /var/lib/late/pod
eventually says "/var/log is not the host's" kubectl get events --field-selector reason=HostPathNotOnHost
