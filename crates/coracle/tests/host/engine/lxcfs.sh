load
# The host's own lxcfs is hidden from this machine.
while read -r _ target type _; do [[ $type != fuse.lxcfs ]] || umount -l "$target"; done <<< "$(cat /proc/mounts)"
exits 125 'lxcfs is not running' c run --rm --lxcfs busybox true

# A node that starts also applies the restart policies, here after a reboot.
c run -d --name lasting --restart always busybox sleep 600
c stop -t 0 lasting
sed -i 's/"boot_id":"/&earlier/' "$DATA"/engine/containers/*/status.json
"$CORACLE" up --data-dir "$DATA" > up.log 2>&1 &
cluster=$!
eventually 'Ready after' cat up.log
eventually running field lasting .State.Status
kubectl() { "$CORACLE" kubectl --kubeconfig "$DATA/admin.kubeconfig" "$@"; }
kubectl apply -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: pod, annotations: {coracle.local/lxcfs: "true"}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - {name: main, image: busybox, imagePullPolicy: Never, command: [sleep, "600"], resources: {limits: {memory: 48Mi}}}
END
eventually 'lxcfs is not running' kubectl get pod pod -o yaml

mkdir lxcfs
lxcfs --foreground --pidfile "$PWD/lxcfs.pid" "$PWD/lxcfs" > lxcfs.log 2>&1 &
lxcfs=$!
eventually MemTotal cat lxcfs/proc/meminfo
exits 0 'MemTotal: +65536 kB' c run --rm --lxcfs -m 64m busybox cat /proc/meminfo
prints 1 c run --rm --lxcfs --cpuset-cpus 0 busybox grep -c ^processor /proc/cpuinfo
eventually 'MemTotal: +49152 kB' kubectl exec pod -- cat /proc/meminfo
kill -TERM $cluster
wait $cluster
c reset --keep-engine=false --yes
kill -KILL $lxcfs
umount -l lxcfs
