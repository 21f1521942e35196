# Checks that apply to every pair of kubelet and runtime. Source cluster.sh first.

# usage: run_pod NAME SCRIPT [FIELDS_OF_THE_SPEC [FIELDS_OF_THE_CONTAINER]] ; each field ends with a comma
run_pod() {
  kubectl create -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: $1, labels: {app: $1}}
spec: {${3:-} terminationGracePeriodSeconds: 1, containers: [{${4:-} name: main, image: $image, command: [sh, -c, '$2']}]}
END
}
container() { value "pod/$1" ".status.containerStatuses[0].$2"; }
ready() { kubectl wait --for condition=Ready --timeout 180s "${@/#/pod/}"; }
# Reads the limit on cgroup v1 or v2.
memory_limit() { kubectl exec "$1" -- sh -c 'cd /sys/fs/cgroup; cat memory/memory.limit_in_bytes memory.max 2>/dev/null; true'; }

# usage: create_pods PREFIX FIELDS_OF_THE_SPEC
create_pods() {
  soon kubectl get serviceaccount/default configmap/kube-root-ca.crt
  run_pod "$1web" 'echo started; echo served >/tmp/index.html; exec httpd -f -p 8000 -h /tmp' "$2" \
    'resources: {limits: {memory: 64Mi}}, readinessProbe: {exec: {command: [ls, /tmp/index.html]}, periodSeconds: 1},
     securityContext: {runAsUser: 1000, seccompProfile: {type: RuntimeDefault}},'
  run_pod "$1echo" 'read line; sleep 1; echo "got $line"; exit 7' "$2 restartPolicy: Never," 'stdin: true, stdinOnce: true,'
}

# usage: check_pods PREFIX
check_pods() {
  local web=$1web forward
  ready "$web" "$1echo"
  soon prints started kubectl logs "$web"
  soon prints served page "$(value "pod/$web" .status.podIP):8000"
  prints 67108864 memory_limit "$web"
  prints '1000*Seccomp:?2' kubectl exec "$web" -- sh -c 'id -u; grep Seccomp: /proc/1/status'
  prints default kubectl exec "$web" -- cat /var/run/secrets/kubernetes.io/serviceaccount/namespace
  head -c 1000000 /dev/zero | prints '1000000*exit code 3' timeout 60 kubectl exec -i "$web" -- sh -c 'wc -c; exit 3'
  prints '*missing*not found*' kubectl exec "$web" -- missing
  prints '*/dev/pts/*' timeout 60 script --quiet --command "kubectl exec -it $web -- tty" /dev/null </dev/null

  start kubectl port-forward "pod/$web" 8080:8000
  forward=$!
  soon prints served page 127.0.0.1:8080
  kill $forward
  wait $forward || true

  echo typed | prints '*got typed*' timeout 60 kubectl attach -i "$1echo"
  soon prints 7 container "$1echo" state.terminated.exitCode
}
