# The admission policies of the pass with `--policies`. Each is bound under its own name.
# Upstream runs policies in no fixed order, so the order of two that match one resource must not matter.

kinds: [ConfigMap, Deployment, Pod, Service, Widget]

# The parameter of the policies that have `paramKind`.
parameter: {metadata: {name: policies}, data: {image: "tunnel:1", color: blue, most: "3"}}

# Differences in this pass only, in the form of known.yaml.
known:
- reason: Upstream 1.34 cannot merge into an object that has two items with one key. Later versions can
  request: .*
  difference: we accept 403/20\d|code 403/\d+
  upstream: '.*failed to convert original object to typed object: .*duplicate entries for key.*'
- reason: Upstream 1.34 allows no restart rules for a sidecar, and does not check those of an init container without a restart policy
  request: (Pod|Deployment) .*
  difference: we (reject|accept) \S+|we (omit|name) \S*initContainers\[\d+\]\.restartPolicy\S*
  change: .*\.initContainers\b.*restartPolicyRules.*

mutating:
  pods:
    rule: {apiGroups: [""], resources: [pods], operations: [CREATE]}
    paramKind: &config-map {apiVersion: v1, kind: ConfigMap}
    variables:
    - {name: first, expression: "object.spec.?initContainers.orValue([])"}
    matchConditions:
    - {name: has-containers, expression: "has(object.spec.containers) && size(object.spec.containers) > 0"}
    mutations:
    # The configuration decides the order of a list.
    - apply: >
        Object{spec: Object.spec{initContainers:
          [Object.spec.initContainers{name: "tunnel", image: params.data.image, restartPolicy: "Always"}]
          + variables.first.map(it, Object.spec.initContainers{name: it.name})}}
    - patch: >
        [JSONPatch{op: "add", path: "/spec/containers/-", value: Object.spec.containers{name: "logs", image: "logs"}}]
    # Both need the defaults of the container before.
    - patch: >
        [JSONPatch{op: "add", path: "/spec/containers/" + string(size(object.spec.containers) - 1) + "/resources/limits",
          value: {"memory": "64Mi"}}]
    - apply: >
        Object{metadata: Object.metadata{annotations:
          {"pull": object.spec.containers[size(object.spec.containers) - 1].imagePullPolicy}}}

  deployments:
    rule: &deployments {apiGroups: [apps], resources: [deployments], operations: [CREATE, UPDATE]}
    reinvocationPolicy: IfNeeded
    mutations:
    # A key with a default, and items that exist, in another order.
    - apply: >
        Object{spec: Object.spec{template: Object.spec.template{spec: Object.spec.template.spec{containers: [
          Object.spec.template.spec.containers{name: "proxy", image: "proxy:1"},
          Object.spec.template.spec.containers{name: "a",
            ports: [Object.spec.template.spec.containers.ports{containerPort: 80, name: "http"}],
            env: [Object.spec.template.spec.containers.env{name: "B", value: "policy"},
                  Object.spec.template.spec.containers.env{name: "C", value: "c"}]}]}}}}

  # Nothing here may succeed in a merge: where 1.34 cannot merge, it would skip the mutation without saying why.
  failures:
    rule: *deployments
    failurePolicy: Ignore
    mutations:
    # These fail, and are skipped: an atomic list in a new item, a quantity that does not parse, and a missing field.
    - apply: >
        Object{spec: Object.spec{template: Object.spec.template{spec: Object.spec.template.spec{containers: [
          Object.spec.template.spec.containers{name: "atomic", image: "a", args: ["a"]}]}}}}
    - apply: >
        Object{spec: Object.spec{template: Object.spec.template{spec: Object.spec.template.spec{overhead: {"cpu": "much"}}}}}
    - patch: '[JSONPatch{op: "remove", path: "/spec/paused"}]'
    - patch: >
        [JSONPatch{op: "test", path: "/spec/replicas", value: 0}, JSONPatch{op: "replace", path: "/spec/replicas", value: 1}]

  services:
    rule: {apiGroups: [""], resources: [services], operations: [CREATE, UPDATE]}
    mutations:
    - apply: 'Object{spec: Object.spec{ports: [Object.spec.ports{name: "metrics", port: 9100}]}}'
    - apply: >
        Object{metadata: Object.metadata{annotations: {"protocols": object.spec.ports.map(it, it.protocol).join(",")}}}

  configmaps:
    rule: {apiGroups: [""], resources: [configmaps], operations: [CREATE, UPDATE]}
    mutations:
    - apply: 'Object{data: {"operation": request.operation}, metadata: Object.metadata{finalizers: ["example.test/policy"]}}'
    - patch: >
        has(object.metadata.labels)
          ? [JSONPatch{op: "add", path: "/metadata/labels/" + jsonpatch.escapeKey("example.test/seen"), value: "yes"}] : []

  widgets:
    rule: {apiGroups: [example.test], resources: [widgets], operations: [CREATE, UPDATE]}
    paramKind: *config-map
    mutations:
    - apply: >
        Object{spec: Object.spec{tags: ["policy", "a"], sizes: {"policy": 1}, limits: Object.spec.limits{low: 0},
          ports: [Object.spec.ports{port: 443}, Object.spec.ports{port: 80, name: "http"}]}}
    - apply: 'Object{spec: Object.spec{color: params.data.color, note: string(object.spec.limits.high)}}'

validating:
  pods:
    rule: {apiGroups: [""], resources: [pods, pods/ephemeralcontainers], operations: [CREATE, UPDATE]}
    actions: [Warn]
    validations:
    - expression: "object.spec.containers.all(it, has(it.resources.limits) && 'cpu' in it.resources.limits)"
      messageExpression: "'no CPU limit among ' + object.spec.containers.map(it, it.name).join(', ')"
    - {expression: "request.subResource == ''", message: a subresource}
    - expression: "object.spec.containers.all(it, quantity(it.resources.requests.memory).isLessThan(quantity('1Gi')))"

  deployments:
    rule: {apiGroups: [apps], resources: [deployments, deployments/scale], operations: [CREATE, UPDATE]}
    paramKind: *config-map
    validations:
    - expression: "object.spec.?replicas.orValue(0) < int(params.data.most)"
      messageExpression: "object.kind + ' asks for ' + string(object.spec.replicas)"
      reason: Forbidden

  services:
    rule: {apiGroups: [""], resources: [services], operations: [UPDATE]}
    validations:
    - {expression: "object.spec.type == oldObject.spec.type", message: the type is fixed}
    - expression: "object.spec.sessionAffinity == 'None'"

  configmaps:
    rule: {apiGroups: [""], resources: [configmaps], operations: [CREATE, UPDATE]}
    failurePolicy: Ignore
    variables:
    - {name: values, expression: "object.data.map(key, object.data[key])"}
    validations:
    - {expression: "variables.values.all(it, size(it) < 10)", reason: RequestEntityTooLarge}
    - expression: "object.metadata.labels.a != '' && namespaceObject.metadata.name == 'default'"

  widgets:
    rule: {apiGroups: [example.test], resources: [widgets, widgets/status], operations: [CREATE, UPDATE]}
    matchConditions:
    - {name: allowed, expression: "authorizer.requestResource.check('get').allowed()"}
    validations:
    - {expression: "!has(object.spec.args) || size(object.spec.args) < 2", message: too many arguments}
