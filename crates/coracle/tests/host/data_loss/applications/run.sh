# shellcheck shell=bash
# Starts a cluster in ./data, and runs each script in a namespace of its name. usage: run.sh IMAGE REDIS-DIR SCRIPT...
set -Eeu
image=$1
redis=$2
here=$(dirname "$0")
PATH=$PWD/bin:$PATH
# shellcheck source=crates/coracle/tests/host/laptop/prelude.sh
. "$here/../../laptop/prelude.sh"

k() { coracle kubectl --kubeconfig data/admin.kubeconfig -n "$namespace" "$@"; }
backup() { coracle backup --data-dir data "$@"; }
restore() { coracle restore --data-dir data "$@"; }

start() {
  : >up.log
  coracle up --data-dir data --resolv-conf= --backup-interval 0s >>up.log 2>&1 &
  cluster=$!
  eventually grep -q 'Ready after' up.log
}

# usage: stop SIGNAL
stop() {
  kill "-$1" "$cluster"
  wait "$cluster" || true
}

# Prints the directory of a PVC's volume.
dir_of() { k get pv "$(k get pvc "$1" -o 'jsonpath={.spec.volumeName}')" -o 'jsonpath={.spec.local.path}'; }

# Creates a StatefulSet with a Service and the volume /data. Its programs come from the host, which keeps the image small.
# usage: workload NAME IMAGE-REPOSITORY COMMAND
workload() {
  coracle tag --data-dir data "$image" "$2:1"
  k create -f - <<END
---
{apiVersion: v1, kind: Service, metadata: {name: $1}, spec: {selector: {app: $1}, ports: [{port: 6379}]}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: $1}
spec:
  selector: {matchLabels: {app: $1}}
  volumeClaimTemplates: [{metadata: {name: data}, spec: $claim}]
  template:
    metadata: {labels: {app: $1}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: $2:1
        workingDir: /data
        command: [sh, -c, '$3']
        env:
        - {name: PATH, value: "/bin:/redis/usr/bin"}
        - {name: LD_LIBRARY_PATH, value: /redis/usr/lib/$(uname -m)-linux-gnu}
        volumeMounts:
        - {name: data, mountPath: /data}
        - {name: redis, mountPath: /redis, readOnly: true}
        - {name: lib, mountPath: /lib, readOnly: true}
        - {name: lib64, mountPath: /lib64, readOnly: true}
      volumes:
      - {name: redis, hostPath: {path: "$redis"}}
      - {name: lib, hostPath: {path: /lib}}
      - {name: lib64, hostPath: {path: /lib64}}
END
  eventually k exec "$1-0" -- true
}

claim='{accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}'
redis_server='exec redis-server --protected-mode no --appendonly yes --appendfsync always --repl-diskless-sync-delay 0'
pre=pre.hook.backup.velero.io
post=post.hook.backup.velero.io

start
for namespace in "${@:3}"; do
  echo "== $namespace"
  k create namespace "$namespace"
  eventually k get serviceaccount default
  # shellcheck source=/dev/null
  . "$here/$namespace.sh"
  k delete namespace "$namespace"
done
stop TERM
