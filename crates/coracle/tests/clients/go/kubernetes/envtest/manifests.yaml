apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: timers.example.com}
spec:
  group: example.com
  names: {kind: Timer, plural: timers}
  scope: Namespaced
  versions:
  - {name: v1, served: true, storage: false, schema: {openAPIV3Schema: {type: object, properties: {minutes: {type: integer}}}}}
  - {name: v2, served: true, storage: true, schema: {openAPIV3Schema: {type: object, properties: {seconds: {type: integer}}}}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: timers}
webhooks:
- name: mutate.example.com
  clientConfig: {service: {namespace: system, name: webhooks, path: /mutate}}
  rules: [{apiGroups: [example.com], apiVersions: [v2], resources: [timers], operations: [CREATE]}]
  admissionReviewVersions: [v1]
  sideEffects: None
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: timers}
webhooks:
# The server has no handler for the path with its final slash.
- name: validate.example.com
  clientConfig: {service: {namespace: system, name: webhooks, path: /validate/}}
  rules: [{apiGroups: [example.com], apiVersions: [v2], resources: [timers], operations: [CREATE, UPDATE, DELETE]}]
  admissionReviewVersions: [v1]
  sideEffects: None
- name: twice.example.com
  clientConfig: {service: {namespace: system, name: webhooks, path: /twice}}
  rules: [{apiGroups: [example.com], apiVersions: [v2], resources: [timers], operations: [CREATE]}]
  admissionReviewVersions: [v1]
  sideEffects: None
  objectSelector: {matchLabels: {redirect: twice}}
- name: forever.example.com
  clientConfig: {service: {namespace: system, name: webhooks, path: /forever}}
  rules: [{apiGroups: [example.com], apiVersions: [v2], resources: [timers], operations: [CREATE]}]
  admissionReviewVersions: [v1]
  sideEffects: None
  objectSelector: {matchLabels: {redirect: forever}}
