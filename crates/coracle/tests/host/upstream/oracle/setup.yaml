# What the manifests refer to, by the path that creates it.
/api/v1/namespaces/default/serviceaccounts:
- metadata: {name: default}
- metadata: {name: robot}
- metadata: {name: a}
- metadata: {name: b}
- metadata: {name: web}
/apis/scheduling.k8s.io/v1/priorityclasses:
- {metadata: {name: high}, value: 1000}
/apis/node.k8s.io/v1/runtimeclasses:
- {metadata: {name: sandbox}, handler: a, overhead: {podFixed: {cpu: 10m}}}
/apis/apiextensions.k8s.io/v1/customresourcedefinitions:
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: widgets.example.test}
  spec:
    group: example.test
    scope: Namespaced
    names: {plural: widgets, kind: Widget, shortNames: [wd]}
    versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}, scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas}}
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              properties:
                replicas: {type: integer, minimum: 0, default: 1}
                color: {type: string, enum: [red, blue]}
                note: {type: string, nullable: true}
                sizes: {type: object, additionalProperties: {type: integer}}
                selector: {type: object, additionalProperties: {type: string}, x-kubernetes-map-type: atomic}
                args: {type: array, items: {type: string, maxLength: 10}}
                tags: {type: array, items: {type: string}, x-kubernetes-list-type: set}
                free: {type: object, x-kubernetes-preserve-unknown-fields: true}
                limits:
                  type: object
                  properties: {low: {type: integer}, high: {type: integer, default: 9}}
                  x-kubernetes-validations: [{rule: "!has(self.low) || self.low <= self.high"}]
                ports:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [port, protocol]
                  items:
                    type: object
                    required: [port]
                    properties: {port: {type: integer}, protocol: {type: string, default: TCP}, name: {type: string}}
            status:
              type: object
              properties: {replicas: {type: integer}, phase: {type: string}}
