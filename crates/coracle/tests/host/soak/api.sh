# shellcheck shell=bash
# Operators are installed, used and removed: CRDs, webhooks, policies, roles and tokens.
operators=10

# Prints what the operator NAME installs.
operator() {
  local meta="name: $1, labels: {pass: $name}"
  local rule="{apiGroups: [$1.soak.test], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [things]}"
  local hook
  hook="{name: $1.soak.test, admissionReviewVersions: [v1], sideEffects: None, timeoutSeconds: 30, rules: [$rule],
    clientConfig: {url: 'https://$servers:8443/$1', caBundle: $(echo "# $1" | cat - webhook-ca.crt | base64 -w 0)}}"
  cat <<YAML
---
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: things.$1.soak.test, labels: {pass: $name}},
  spec: {group: $1.soak.test, scope: Namespaced, names: {plural: things, kind: Thing, categories: [soak]},
    versions: [{name: v1, served: true, storage: true, deprecated: true, schema: {openAPIV3Schema: {type: object, properties: {
      text: {type: string, pattern: '^$1-[0-9]+', x-kubernetes-validations: [{rule: "self != '$1'"}]}}}}}]}}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {$meta}, webhooks: [$hook]}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: MutatingWebhookConfiguration, metadata: {$meta}, webhooks: [$hook]}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, metadata: {$meta},
  spec: {matchConstraints: {resourceRules: [$rule]}, validations: [{expression: "object.text.matches('^$1')"}]}}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, metadata: {$meta},
  spec: {policyName: $1, validationActions: [Deny]}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {$meta}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {$meta},
  rules: [{apiGroups: [$1.soak.test], resources: [things], verbs: [list]}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, metadata: {$meta},
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: $1},
  subjects: [{kind: ServiceAccount, namespace: $name, name: $1}]}
---
{apiVersion: flowcontrol.apiserver.k8s.io/v1, kind: FlowSchema, metadata: {$meta}, spec: {priorityLevelConfiguration: {name: workload-low},
  rules: [{subjects: [{kind: ServiceAccount, serviceAccount: {namespace: $name, name: $1}}],
    resourceRules: [{apiGroups: ["*"], resources: ["*"], verbs: ["*"], clusterScope: true}]}]}}
YAML
}

# Prints the objects of the operator NAME, in sizes up to 25 KB.
objects() {
  local size text
  for size in $(seq 16); do
    printf -v text "%s-%0$((size * size * 100))d" "$1" 0
    echo "{\"apiVersion\": \"v1\", \"kind\": \"ConfigMap\", \"metadata\": {\"name\": \"$1-$size\"}, \"data\": {\"text\": \"$text\"}}"
    echo ---
    if ((size % 4 == 0)); then
      echo "{\"apiVersion\": \"$1.soak.test/v1\", \"kind\": \"Thing\", \"metadata\": {\"name\": \"$1-$size\"}, \"text\": \"$text\"}"
      echo ---
    fi
  done
}

list_with_token() {
  curl -fsSk -o /dev/null -H "Authorization: Bearer $(k create token "$1")" "https://$control_plane:6443/apis/$1.soak.test/v1/things"
}

for_each_operator() {
  local number
  for number in $(seq $operators); do
    "$1" "$name-$number"
  done
}

install_operators() {
  for_each_operator operator | k create -f -
  k wait --for condition=Established customresourcedefinitions --selector "pass=$name" --timeout 180s
  for_each_operator objects | k create -f -
  for_each_operator list_with_token
  k label soak --all "$name=used"
  k get --raw /openapi/v2 >/dev/null
  k get --raw /openapi/v3/api/v1 >/dev/null
  k get --raw "/openapi/v3/apis/$name-1.soak.test/v1" >/dev/null
}

remove_operators() {
  for_each_operator operator | k delete --timeout 180s -f -
}
