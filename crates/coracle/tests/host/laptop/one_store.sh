# shellcheck shell=bash
# The commands for disk space, `doctor` and `cluster start` know the user's named cluster.
# The machine has rebooted while the container `cache` ran with `--restart always`.
cluster=(--context coracle-dev)
# usage: deploy TEXT
deploy() {
  echo -e "FROM busybox:1\nRUN echo $1 >/text" | coracle build -q -t app:dev -
  kubectl run "$1" --image app:dev --restart Never -- cat /text
  eventually says "$1" kubectl logs "$1"
}
copies() { [[ $(coracle images "${cluster[@]}" --all --quiet | wc -l) == "$1" ]]; }

says Exited coracle ps --all
/bin/busybox nc -l -p 3128 >proxied &
project=$PWD/project
mkdir "$project"
(cd "$project" && HTTPS_PROXY=http://127.0.0.1:3128 coracle up --name dev --detach)
eventually coracle exec cache true
coracle rm --force cache
report=$(coracle doctor)
[[ $report == *'beside your cluster dev'* && $report != *'warning ports'* ]]

rm ~/.kube/config
says 'is in' coracle cluster start dev
eventually kubectl get serviceaccount default

# An old build goes with its last pod.
deploy one
deploy two
copies 2
kubectl delete pod one
eventually copies 1
says 'app:dev (dev)' coracle system df --verbose
kubectl delete pod two

# Only a shell knows what ~ means.
kubectl apply -f - <<<"{apiVersion: v1, kind: Pod, metadata: {name: home}, spec: {volumes: [{name: a, hostPath: {path: '~/data', type: Directory}}],
  containers: [{name: a, image: 'app:dev', volumeMounts: [{name: a, mountPath: /a}]}]}}"
eventually says HostPathNotExpanded kubectl get events
kubectl delete pod home

# Prune keeps what a pod template names, here by an ID whose tag has moved, and the original of what a pod runs.
old=$(coracle image inspect --format '{{.Id}}' app:dev)
kubectl apply -f - <<<"{apiVersion: apps/v1, kind: Deployment, metadata: {name: old}, spec: {replicas: 0, selector: {matchLabels: {a: b}},
  template: {metadata: {labels: {a: b}}, spec: {terminationGracePeriodSeconds: 0, containers: [{name: a, image: '$old', command: [sleep, '999']}]}}}}"
echo -e 'FROM busybox:1\nRUN touch /new' | coracle build -q -t app:dev -
mkdir "$project/data"
kubectl apply -f - <<<'{apiVersion: v1, kind: Pod, metadata: {name: app}, spec: {terminationGracePeriodSeconds: 0,
  containers: [{name: a, image: "app:dev", command: [sleep, "999"], volumeMounts: [{name: a, mountPath: /project}]}],
  volumes: [{name: a, hostPath: {path: .}}]}}'
eventually kubectl exec app -- ls /project/data
coracle image prune --all --force
coracle image inspect "$old" app:dev >/dev/null
kubectl scale deployment old --replicas 1
kubectl rollout status deployment old --timeout 180s

# A webhook is reached through a proxy on the host's loopback, but not on that loopback itself.
# usage: calls URL
calls() {
  kubectl apply -f - <<<"{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: a},
    webhooks: [{name: a.example.test, admissionReviewVersions: [v1], sideEffects: None, timeoutSeconds: 2, clientConfig: {url: '$1'},
      rules: [{apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [secrets]}]}]}"
  eventually exits 1 "$1" kubectl create secret generic a --dry-run=server
}
calls https://127.0.0.1:3128/
[[ ! -s proxied ]]
calls https://hook.example.test/
says 'CONNECT hook.example.test:443' cat proxied
kubectl delete validatingwebhookconfiguration a

# Only a running cluster shows which images its pods need.
coracle cluster stop --now dev
says 'the images of the cluster dev stay' coracle image prune --all --force
copies 2
coracle image inspect "$old" app:dev >/dev/null
mv "$project" moved
/bin/busybox httpd -f -p 127.0.0.1:6443 &
eventually curl -s localhost:6443
remedy=$(coracle cluster start dev 2>&1 | tail -n 1) || true
[[ $remedy == *'coracle up --name dev'* ]]
eval "$remedy"
kill $!

# A relative hostPath leads nowhere else while its directory is gone.
eventually says "ln -s NEW_DIRECTORY $project" kubectl get events --field-selector reason=FailedMount
ln -s moved "$project"
eventually kubectl exec app -- ls /project/data

kubectl delete deployment/old pod/app --cascade=foreground
is_pruned() { coracle system prune --all --force && copies 0 && [[ -z $(coracle images --all --quiet) ]]; }
eventually is_pruned

coracle cluster rm dev
coracle reset --keep-engine=false --yes
