# shellcheck shell=sh
# Runs as a user who was delegated the memory and pids controllers, and whose socket buffers are small. $1 is the image.
kubectl() { coracle kubectl "$@"; }
eventually() {
  tries=0
  until eval "$1"; do
    [ $((tries += 1)) -lt 150 ]
    sleep 3
  done
}
coracle image load /busybox

coracle run -d --name app -m 32m --pids-limit 50 --cpus 1 "$1" sleep 3600 2>warnings
grep 'limits are not enforced for cpu: this user' warnings
[ "$(coracle exec app cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/pids.max | xargs)" = '33554432 50' ]
coracle pause app
coracle ps | grep Paused
grep -x 'frozen 1' "$(find /sys/fs/cgroup/ada -name "$(coracle inspect -f '{{.Id}}' app)")/cgroup.events"
coracle rm -f app
coracle run --name greedy -m 16m "$1" dd if=/dev/zero of=/dev/null bs=64M count=1 || true
[ "$(coracle inspect -f '{{.State.OOMKilled}}' greedy)" = true ]

# As the main process of a service, it stays in its cgroup.
sh -c 'SYSTEMD_EXEC_PID=$$ exec coracle up' >up.log 2>&1 &
up=$!
eventually "grep 'Ready after' up.log && kubectl get serviceaccount default"
grep -x 0::/ada/others /proc/$up/cgroup
kubectl apply -f - <<END
kind: Pod
apiVersion: v1
metadata: {name: web, labels: {app: web}}
spec:
  containers:
  - {name: main, image: '$1', command: [httpd, -f, -h, /etc], resources: {limits: {memory: 64Mi, cpu: 100m}}}
  - {name: privileged, image: '$1', command: [sleep, '3600'], securityContext: {privileged: true}}
END
eventually "kubectl exec web -c main -- grep -x 67108864 /sys/fs/cgroup/memory.max"
eventually "kubectl exec web -c privileged -- ls /sys/fs/cgroup/init"
eventually "kubectl get events | grep 'Limits are not enforced for cpu:'"
kubectl patch pod web --subresource resize -p '{"spec":{"containers":[{"name":"main","resources":{"limits":{"memory":"128Mi"}}}]}}'
eventually "kubectl exec web -c main -- grep -x 134217728 /sys/fs/cgroup/memory.max"

# Its rules exceed the send buffer of one nftables transaction.
ports=$(seq -s , 8001 8060 | sed 's/[0-9]*/{name: p&, port: &, targetPort: 80}/g')
echo "{kind: Service, apiVersion: v1, metadata: {name: web}, spec: {selector: {app: web}, ports: [$ports]}}" >service.yaml
kubectl apply -f service.yaml
eventually "kubectl exec web -c main -- timeout 20 sh -c 'wget -qO- web.default:8001/group && wget -qO- web.default:8060/group'"
grep 'changing nftables in several steps' up.log

# A pod that leaks processes stops below the user's limit, so it can be deleted.
kubectl run leak --image "$1" -- sh -c 'trap exit TERM; mkfifo /never
  while :; do command eval "sleep 9999 &" 2>/dev/null || read -t 1 <>/never; done'
eventually "grep -v 'max 0' \$(find /sys/fs/cgroup/ada -name pids.events)"
[ "$(cat /sys/fs/cgroup/ada/pids.current)" -lt 240 ]
kubectl delete pod leak

kill $up
wait $up || true
coracle reset --keep-engine=false --yes
eventually "! find /sys/fs/cgroup/ada -name 'pod*' | grep ."
