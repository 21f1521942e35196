# An object with the word in capitals in its name exists twice: as a with the label tier=front, and as b with tier=back.
{apiVersion: v1, kind: Namespace, metadata: {name: other}}
---
{apiVersion: v1, kind: Node, metadata: {name: NAME}, spec: {taints: [{key: old, effect: NoSchedule}]}}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: NAME
  namespace: default
  annotations: {kubectl.kubernetes.io/last-applied-configuration: '{"apiVersion":"v1","data":{"key":"first","x.y":"1"},"kind":"ConfigMap"}'}
data: {key: before, x.y: "<two>\n lines\n"}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: c, namespace: other, labels: {tier: far}}, immutable: true, data: {key: far}}
---
{apiVersion: v1, kind: Secret, metadata: {name: NAME, namespace: default}, data: {pass-word: c2VjcmV0}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: robot, namespace: default}}
---
{apiVersion: v1, kind: Service, metadata: {name: NAME, namespace: default}, spec: {selector: {app: NAME}, ports: [{port: 80}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: NAME, namespace: default, annotations: {note: kept}}
spec:
  initContainers: [{name: first, image: init}]
  containers:
  - {name: main, image: "web:1", args: [x], livenessProbe: &probe {tcpSocket: {port: 80}}, readinessProbe: *probe, startupProbe: *probe}
status: {conditions: [{type: Ready, status: "True"}]}
---
apiVersion: v1
kind: Pod
metadata: {name: placed, namespace: other, labels: {tier: far}}
spec: {nodeName: b, containers: [{name: main, image: web}], volumes: [{name: scratch, emptyDir: {}}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: NAME, namespace: default, annotations: {deployment.kubernetes.io/revision: "2"}}
spec:
  replicas: 1
  selector: {matchLabels: {app: NAME}}
  template:
    metadata: {labels: {app: NAME}}
    spec: {containers: [{name: main, image: "web:2", env: [{name: OLD, value: "1"}], ports: [{containerPort: 80}]}, {name: side, image: side}]}
status: {observedGeneration: 1, replicas: 1, updatedReplicas: 1, readyReplicas: 1, availableReplicas: 1}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata:
  name: NAME-1
  namespace: default
  labels: {app: NAME}
  annotations: {deployment.kubernetes.io/revision: "1", kubernetes.io/change-cause: first}
  ownerReferences: [{apiVersion: apps/v1, kind: Deployment, name: NAME, controller: true}]
spec: {selector: {matchLabels: {app: NAME}}, template: {metadata: {labels: {app: NAME, pod-template-hash: x}}, spec: {containers: [{name: main, image: "web:1"}]}}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: nightly, namespace: default}
spec: {schedule: "@daily", jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: main, image: job}]}}}}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: NAME, namespace: default}
roleRef: {kind: ClusterRole, name: "system:aggregate-to-view"}
subjects: [{kind: User, name: ann}]
---
{apiVersion: certificates.k8s.io/v1, kind: CertificateSigningRequest, metadata: {name: NAME}, spec: {request: REQUEST, signerName: example.com/a, usages: [client auth]}}
---
{apiVersion: example.com/v1, kind: Widget, metadata: {name: NAME, namespace: default}, spec: {size: 1, parts: [x, z]}}
---
apiVersion: v1
kind: EventList
items:
- {metadata: {name: one, namespace: default}, involvedObject: {apiVersion: v1, kind: Pod, name: c, namespace: default}, type: Warning, reason: Late,
  message: it is late, count: 2, firstTimestamp: "2024-01-01T00:00:00Z", lastTimestamp: "2024-03-01T00:00:00Z"}
- {metadata: {name: two, namespace: default}, involvedObject: {apiVersion: v1, kind: Pod, name: d, namespace: default}, type: Normal, reason: Fine,
  message: all is well, firstTimestamp: "2024-01-01T00:00:00Z", lastTimestamp: "2024-02-01T00:00:00Z"}
