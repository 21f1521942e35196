# shellcheck shell=bash disable=SC2154 # scripts/bench/site sets the sizes
# Sourced by scripts/bench/site. Writes the image and the manifests of a small site.

write_load() {
  write_image
  write_definitions
  write_operators
  write_web
}

write_image() {
  mkdir context
  cp "$(command -v busybox)" "$tools/clients/operator" context/
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=operator \
    -addext subjectAltName=DNS:operator.operators.svc -keyout context/tls.key -out context/tls.crt 2>/dev/null
  printf 'FROM scratch\nCOPY . /\nCMD ["/busybox", "sleep", "3600"]\n' >context/Dockerfile
  "$coracle" build -q --data-dir data -t "$image" context >/dev/null
  "$coracle" save --data-dir data -o image.tar "$image"
}

# Each CRD has 1,000 described fields in about 200 kB, like a CRD that embeds a pod's template. Each has one object.
write_definitions() {
  local crd part fields parts text='The operator copies this value into the pods that it creates. If it is empty, the default applies.'
  for ((crd = 0; crd < crds; crd++)); do
    parts=
    for part in {1..40}; do
      # shellcheck disable=SC2059 # the format repeats for each number
      printf -v fields '"field%s": {"type": "string", "maxLength": 253, "description": "'"Belongs to part $part of kind $crd. $text"'"},' {1..25}
      parts+="\"part$part\": {\"type\": \"object\", \"properties\": {${fields%,}}},"
    done
    cat >>definitions.json <<JSON
{"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "kind${crd}s.bench.test"},
 "spec": {"group": "bench.test", "scope": "Namespaced", "names": {"plural": "kind${crd}s", "kind": "Kind$crd"},
  "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema":
   {"type": "object", "properties": {"spec": {"type": "object", "properties": {${parts%,}}}}}}}]}}
JSON
    printf -- '---\n{apiVersion: bench.test/v1, kind: Kind%s, metadata: {name: one}, spec: {part1: {field1: value}}}\n' $crd >>resources.yaml
  done
}

# Each operator watches ten of the CRDs.
write_operators() {
  cat >operators.yaml <<YAML
---
{apiVersion: v1, kind: Namespace, metadata: {name: operators}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, metadata: {name: operators},
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin},
  subjects: [{kind: ServiceAccount, namespace: operators, name: default}]}
---
{apiVersion: v1, kind: Service, metadata: {name: operator, namespace: operators}, spec: {selector: {app: operator}, ports: [{port: 443}]}}
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: operator, namespace: operators}, spec: {replicas: $operators,
  podManagementPolicy: Parallel, selector: {matchLabels: {app: operator}}, template: {metadata: {labels: {app: operator}},
  spec: {containers: [{name: operator, image: "$image", command: [/operator, "-kinds=$crds"]}]}}}}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: MutatingWebhookConfiguration, metadata: {name: operator},
  webhooks: [{name: pods.bench.test, admissionReviewVersions: [v1], sideEffects: None, failurePolicy: Fail, timeoutSeconds: 2,
    namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: default}},
    rules: [{apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}],
    clientConfig: {service: {namespace: operators, name: operator}, caBundle: $(base64 -w0 context/tls.crt)}}]}
YAML
}

write_web() {
  cat >web.yaml <<YAML
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {clusterIP: 10.96.0.80, selector: {app: web}, ports: [{port: 80}]}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {replicas: $pods, selector: {matchLabels: {app: web}},
  template: {metadata: {labels: {app: web}}, spec: {terminationGracePeriodSeconds: 1,
    containers: [{name: web, image: "$image", command: [/busybox, httpd, -f, -p, "80", -h, /etc],
      readinessProbe: {httpGet: {path: /hostname, port: 80}}, livenessProbe: {httpGet: {path: /hostname, port: 80}}}]}}}}
YAML
}
