# shellcheck shell=sh
# The dry run of a binary that an upgrade has sent. A link to ./good saves the transfers.
set -eu
offered=data/node/upgrade/incoming-0
ln good "$offered"
dry_run() { "$@" --data-dir data --resolv-conf= --dry-run 2>&1; }

# The command of the old release would accept this node.
echo '{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "old", "annotations": {"coracle.local/agent": "0.7.0"}}}' |
  kubectl create -f -
(! dry_run "$offered" up) | grep 'node old: its release is older than .*: upgrade the cluster to .* first'

# A cluster with a node of the last release is told which changed defaults concern it.
kubectl annotate node old --overwrite coracle.local/agent=0.8.0
kubectl create rolebinding dev --clusterrole view --group dev
coracle upgrade good --dry-run --exclude-nodes old >notices
grep '^Notice: `history` and `undo` .*: Group dev\.$' notices
grep '^Notice: Other machines' notices
(! grep 'stop routing' notices)
kubectl delete node/old rolebinding/dev

# The record of a pod that release 0.5.0 has started, on an added node.
kubectl run early --image absent --image-pull-policy Never
kubectl wait pod/early --for condition=PodReadyToStartContainers --timeout 2m
added=data/local-nodes/added/node/runtime/sandboxes/0
mkdir -p "$added"
grep -h '"name":"early"' data/node/runtime/sandboxes/*/record.json |
  sed 's/,"release":"[^"]*","shim_discards":true//' >"$added/record.json"
(! dry_run "$offered" up) | grep 'recreate these pods.*: default/early$'
rm -r data/local-nodes/added
kubectl delete pod early

# The running release has closed this route, so nothing gets worse.
kubectl create ingress closed --rule 'closed.test/*=web:80' \
  --annotation 'nginx.ingress.kubernetes.io/server-snippet=ssl_verify_depth 0;'
dry_run "$offered" up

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
