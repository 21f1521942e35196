# An engine with a cluster-wide policy, and admission that refuses a Scaler beside an HPA that it does not own.
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: Namespace, metadata: {name: shop}}
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: guards.example.test}
  spec:
    group: example.test
    scope: Cluster
    names: {plural: guards, kind: Guard}
    versions: &versions
    - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: scalers.example.test}
  spec: {group: example.test, scope: Namespaced, names: {plural: scalers, kind: Scaler}, versions: *versions}
- apiVersion: rbac.authorization.k8s.io/v1
  kind: Role
  metadata: {name: engine, namespace: default}
  rules: [{apiGroups: [example.test], resources: [guards], verbs: [list]}]
- apiVersion: rbac.authorization.k8s.io/v1
  kind: RoleBinding
  metadata: {name: engine, namespace: default}
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: engine}
  subjects: [{kind: ServiceAccount, name: default, namespace: shop}]
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicy
  metadata: {name: one-autoscaler}
  spec:
    paramKind: {apiVersion: autoscaling/v2, kind: HorizontalPodAutoscaler}
    matchConstraints:
      resourceRules: [{apiGroups: [example.test], apiVersions: [v1], operations: [CREATE], resources: [scalers]}]
    validations:
    - expression: params.metadata.?ownerReferences.orValue([]).exists(owner, owner.name == object.metadata.name)
      message: another HPA scales this workload
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicyBinding
  metadata: {name: one-autoscaler}
  spec: {policyName: one-autoscaler, validationActions: [Deny], paramRef: {selector: {}, parameterNotFoundAction: Allow}}
- {apiVersion: example.test/v1, kind: Guard, metadata: {name: strict}}
- {apiVersion: example.test/v1, kind: Scaler, metadata: {name: web, namespace: shop}}
- {apiVersion: v1, kind: ConfigMap, metadata: {name: settings, namespace: shop}, data: {version: old}}
