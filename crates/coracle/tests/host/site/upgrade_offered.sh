# shellcheck shell=sh
# The dry run of a binary that an upgrade has sent. A link to ./good saves the transfers.
set -eu
offered=data/node/upgrade/incoming-0
ln good "$offered"
dry_run() { "$@" --data-dir data --resolv-conf= --dry-run 2>&1; }

# The inner shell stands for a node in a unit whose main process has this ID.
in_unit() {
  NOTIFY_SOCKET=/run/absent sh -c "SYSTEMD_EXEC_PID=$1"' "$@"; exit' node "$offered" init --token-auth-file tokens \
    --data-dir data --resolv-conf= --dry-run 2>&1
}
(! in_unit 1) | grep 'put .exec. before the command'
in_unit '$$'

# The running release has not seen this limit, like one that offers the whole machine.
kubectl run large --image absent --image-pull-policy Never --overrides '{"spec": {"resources": {"requests": {"memory": "2Gi"}}}}'
kubectl wait pod/large --for condition=PodScheduled
instance=$(sed -n 's/.*"instance": *"\([^"]*\)".*/\1/p' data/cluster.json)
limit=/sys/fs/cgroup/${instance:?}/memory.max
[ -e "$limit" ] || limit=/sys/fs/cgroup/memory/$instance/memory.limit_in_bytes
echo 1G >"$limit"
(! dry_run "$offered" up) | grep 'would then lack .*Mi of memory'
kubectl delete pod large
dry_run "$offered" up
echo 1T >"$limit"

# A trial does not blame the new binary for a webhook that was down before.
kubectl create -f dead-webhook.json
for _ in $(seq 300); do kubectl run early --image absent --dry-run=server >/dev/null 2>&1 || break; sleep 0.1; done
dry_run "$offered" up
test -e data/node/upgrade/admission-failed
kubectl delete -f dead-webhook.json
rm data/node/upgrade/admission-failed

cat >hook <<END
current-context: a
contexts: [{name: a, context: {cluster: a, user: a}}]
clusters: [{name: a, cluster: {server: 'http://hook.invalid'}}]
users: [{name: a, user: {token: sample}}]
END
hook=--authentication-token-webhook-config-file=hook

# The running release has closed this route and sends no such token, so nothing gets worse.
kubectl create ingress closed --rule 'closed.test/*=web:80' \
  --annotation 'nginx.ingress.kubernetes.io/server-snippet=ssl_verify_depth 0;'
dry_run "$offered" up "$hook"

# A release that sends the token records no inputs.
sed -i.saved 's/"inputs"/"other"/' data/flags.json
(! dry_run "$offered" up "$hook") | grep 'the authentication webhook would no longer get its credentials'
mv data/flags.json.saved data/flags.json

# This hides the snippet from the running release, which then gives no warning, like one that serves the route.
cat >policy.yaml <<END
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: {name: hide}
spec:
  reinvocationPolicy: Never
  matchConstraints:
    resourceRules: [{apiGroups: ['*'], apiVersions: [v1], operations: [UPDATE], resources: [ingresses]}]
  mutations: [{patchType: JSONPatch, jsonPatch: {expression: '[JSONPatch{op: "remove", path: "/metadata/annotations"}]'}}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: {name: hide}
spec: {policyName: hide}
END
kubectl create --validate=false -f policy.yaml
(! dry_run "$offered" up) | grep 'stop serving: Ingress default/closed: .*server-snippet.* 503$'

kubectl delete -f policy.yaml
kubectl delete ingress closed
rm "$offered"
