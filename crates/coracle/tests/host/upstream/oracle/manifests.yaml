# Objects that use more fields than the valid objects of the crate api-rules do. A kind is picked as often as it has objects.
- apiVersion: example.test/v1
  kind: Widget
  metadata: {labels: {a: b}}
  spec: {color: red, note: a, sizes: {a: 1}, selector: {a: b}, args: [a], tags: [a, b], free: {a: {b: c}}, limits: {low: 1}, ports: [{port: 80, name: a}]}
- {apiVersion: example.test/v1, kind: Widget, metadata: {}, spec: {replicas: 2}, status: {replicas: 1, phase: a}}
- {apiVersion: example.test/v1, kind: Widget, metadata: {}, spec: {limits: {low: 1, high: 2}, ports: [{port: 53, protocol: UDP}]}}
- apiVersion: v1
  kind: ConfigMap
  metadata:
    labels: {a: b}
    annotations: {a: b}
    finalizers: [example.test/a]
    ownerReferences: [{apiVersion: apps/v1, kind: Deployment, name: a, uid: a, controller: true}]
  data: {a: b}
- apiVersion: v1
  kind: Pod
  metadata: {labels: {app: a}}
  spec: &pod
    automountServiceAccountToken: false
    initContainers: [{name: init, image: a, resources: {requests: {cpu: 100m}}}]
    containers:
    - name: a
      image: a:1
      env: [{name: A, valueFrom: {secretKeyRef: {name: a, key: a}}}, {name: B, value: b}]
      ports: [{containerPort: 80}]
      resources: {requests: {cpu: 100m, memory: 64Mi}, limits: {cpu: "1", memory: 1Gi}}
      resizePolicy: [{resourceName: cpu, restartPolicy: NotRequired}]
      volumeMounts: [{name: a, mountPath: /a}]
    volumes: [{name: a, emptyDir: {}}]
  status:
    phase: Running
    podIP: 10.1.0.4
    podIPs: [{ip: 10.1.0.4}]
    conditions: &conditions [{type: Ready, status: "True", reason: Done, message: a, lastTransitionTime: "2020-01-02T03:04:05Z"}]
    containerStatuses: [{name: a, image: a, imageID: a, ready: true, restartCount: 0, state: {running: {}}}]
- apiVersion: v1
  kind: Pod
  metadata: {}
  spec:
    automountServiceAccountToken: false
    schedulingGates: [{name: a}]
    resources: {limits: {cpu: "2"}}
    resourceClaims: [{name: a, resourceClaimName: a}]
    containers: [{name: a, image: a, resources: {requests: {cpu: "1"}, claims: [{name: a}]}}]
- apiVersion: apps/v1
  kind: Deployment
  metadata: {}
  spec:
    replicas: 2
    strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 1, maxUnavailable: 25%}}
    selector: &selector {matchLabels: {app: a}}
    template: &template {metadata: {labels: {app: a}}, spec: *pod}
  status: {replicas: 2, readyReplicas: 1, conditions: *conditions}
- apiVersion: apps/v1
  kind: DaemonSet
  metadata: {}
  spec: {updateStrategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}, selector: *selector, template: *template}
- apiVersion: apps/v1
  kind: StatefulSet
  metadata: {}
  spec:
    updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 1}}
    persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}
    selector: *selector
    template: *template
- apiVersion: batch/v1
  kind: Job
  metadata: {}
  spec:
    suspend: true
    completions: 3
    completionMode: Indexed
    backoffLimitPerIndex: 1
    podFailurePolicy: {rules: [{action: Ignore, onExitCodes: {operator: In, values: [1]}}]}
    successPolicy: {rules: [{succeededIndexes: "0-1"}]}
    template: {spec: {restartPolicy: Never, containers: [{name: a, image: a, resources: {requests: {cpu: "1"}}}]}}
- {apiVersion: v1, kind: Service, metadata: {}, spec: {type: ExternalName, externalName: example.test}}
- {apiVersion: v1, kind: Service, metadata: {}, spec: {clusterIP: None, selector: {app: a}}}
- apiVersion: v1
  kind: Service
  metadata: {}
  spec:
    type: LoadBalancer
    externalTrafficPolicy: Local
    sessionAffinity: ClientIP
    externalIPs: [192.0.2.7]
    loadBalancerSourceRanges: [192.0.2.0/24]
    ports: [{name: a, port: 80, targetPort: http}, {name: b, port: 53, protocol: UDP}]
  status: {loadBalancer: {ingress: [{ip: 192.0.2.8}]}, conditions: *conditions}
- apiVersion: v1
  kind: Node
  metadata: {}
  status: {capacity: {cpu: "1"}, addresses: [{type: InternalIP, address: 192.0.2.9}], conditions: *conditions}
- apiVersion: v1
  kind: PersistentVolume
  metadata: {}
  spec:
    capacity: {storage: 1Gi}
    accessModes: [ReadWriteOnce]
    csi: {driver: example.test, volumeHandle: a}
    nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: a, operator: Exists}]}]}}
- apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  metadata: {}
  spec:
    scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: a}
    maxReplicas: 5
    metrics: [{type: Pods, pods: {metric: {name: a}, target: {type: AverageValue, averageValue: "1"}}}]
    behavior: {scaleDown: {policies: [{type: Pods, value: 1, periodSeconds: 60}]}}
- apiVersion: certificates.k8s.io/v1
  kind: CertificateSigningRequest
  metadata: {}
  spec:
    signerName: example.test/a
    usages: [client auth]
    request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlIR01HNENBUUF3RERFS01BZ0dBMVVFQXd3QllUQlpNQk1HQnlxR1NNNDlBZ0VHQ0NxR1NNNDlBd0VIQTBJQQpCQjlQZUJvQkV6VEM2eGh0cVJHaVpGL1BkUityd1EyczBEbTJiVmdzcDVQT29wRndFRlM1UWRsNzZUd3FKci9mCm9zNnVScmNVamlZc2NiaUtHNjNxR1FtZ0FEQUtCZ2dxaGtqT1BRUURBZ05JQURCRkFpQUJWNzJ5RmhJNm1xZ0IKY0V5cEUrdTVMc3h0TTdpblJwVkpib0FjalE2VUx3SWhBTVluT0trQWtucUcrVjE2MHNSZFZXcEFLQ2VTTExQeQpYcDJDamUxNUhCbjQKLS0tLS1FTkQgQ0VSVElGSUNBVEUgUkVRVUVTVC0tLS0tCg==
