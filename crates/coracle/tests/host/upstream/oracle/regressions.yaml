# Writes that both servers must refuse alike, and that the fixed seeds do not reach. The form is that of an example in known.yaml.

- v1 Service:
  - [create a, {spec: {ports: [{port: 80}]}}]
  - [merge a, {spec: {clusterIP: 192.0.2.7}}]
  - [merge a, {spec: {ipFamilies: [IPv4, IPv4]}}]
- v1 Pod:
  - [create a, {spec: {containers: [&container {name: a, image: a}], resources: {limits: {cpu: "1"}}}}]
  - [merge/resize a, {}]
- v1 Pod:
  - [create a, {spec: {containers: [*container], initContainers: [{name: b, image: a, resources: {requests: {cpu: "1"}}}]}}]
  - [strategic/resize a, {spec: {initContainers: [{name: b, resources: {requests: null}}]}}]
- v1 PersistentVolumeClaim:
  - [create a, {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
  - [merge a, {spec: {resources: null}}]
- apps/v1 StatefulSet:
  - [create a, {spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {containers: [*container]}}}}]
  - [merge a, {spec: {serviceName: a/b, replicas: -1, volumeClaimTemplates: [{}]}}]
- discovery.k8s.io/v1 EndpointSlice:
  - [create a, {addressType: IPv4, endpoints: [{addresses: [192.0.2.7]}]}]
  - [merge a, {addressType: IPv6}]
  - [merge a, {endpoints: [{addresses: [a]}]}]
  - [merge a, {endpoints: [{addresses: [192.0.2.7], hostname: ""}]}]
  - [merge a, {endpoints: [{addresses: [192.0.2.7], nodeName: ""}]}]
- storage.k8s.io/v1 VolumeAttachment:
  - [create a, {spec: {attacher: a, nodeName: a, source: {persistentVolumeName: a}}}]
  - [merge a, {spec: {attacher: a/b, source: {persistentVolumeName: a/b}}}]
- node.k8s.io/v1 RuntimeClass:
  - [create a, {handler: a, scheduling: {tolerations: [{value: a}]}}]
- certificates.k8s.io/v1 CertificateSigningRequest:
  - [create a, {spec: {request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KAA==}}]
- admissionregistration.k8s.io/v1 ValidatingAdmissionPolicy:
  - [create a, {spec: {validations: [{expression: a, reason: b}]}}]
- example.test/v1 Widget:
  - [create a, {spec: {}}]
  - [merge/scale a, {spec: {replicas: -1}}]
- batch/v1 Job:
  - [create a, {spec: {template: &job {spec: {restartPolicy: Never, containers: [*container]}}, completionMode: "", backoffLimitPerIndex: 1}}]
  - [create a, {spec: {template: *job}}]
  - [merge/status a, {status: {active: -1}}]
- resource.k8s.io/v1 ResourceSlice:
  - [create a, {spec: {devices: [{name: a, attributes: {1a: {bool: true}}, capacity: {1a: {value: "1"}}}]}}]
- apiextensions.k8s.io/v1 CustomResourceDefinition:
  - - create a
    - metadata: {name: hats.example.test}
      spec:
        group: example.test
        scope: Cluster
        names: {plural: hats, kind: Hat}
        versions:
        - name: v1
          served: true
          storage: true
          schema: {openAPIV3Schema: {type: object, x-kubernetes-validations: [{rule: a, messageExpression: a, optionalOldSelf: true}]}}
