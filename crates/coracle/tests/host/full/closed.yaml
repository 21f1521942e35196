# A webhook without a server. Reviews are left out: they store nothing, and a kubelet needs them to authorize a caller.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: closed}
webhooks:
- name: closed.policy.test
  admissionReviewVersions: [v1]
  sideEffects: None
  failurePolicy: Fail
  clientConfig: {service: {name: missing, namespace: policy}}
  matchConditions: [{name: stored, expression: "!request.resource.resource.endsWith('reviews')"}]
  rules: [{apiGroups: ["*"], apiVersions: ["*"], operations: [CREATE, UPDATE, DELETE], resources: ["*/*"]}]
