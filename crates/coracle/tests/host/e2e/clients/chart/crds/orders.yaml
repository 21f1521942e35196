apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: orders.helm.example.com
spec:
  group: helm.example.com
  scope: Namespaced
  names: {plural: orders, singular: order, kind: Order}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              properties:
                count: {type: integer, minimum: 1}
