# An object of every built-in kind that is stored. The label `needed` marks the cluster-wide ones that belong with the namespace.
apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: Namespace
  metadata: {name: shop}
- apiVersion: v1
  kind: Node
  metadata: {name: second}
  spec: {taints: [{key: busy, effect: PreferNoSchedule}]}
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: orders.example.com, labels: {needed: "yes"}}
  spec:
    group: example.com
    scope: Namespaced
    names: {plural: orders, kind: Order}
    versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
- apiVersion: storage.k8s.io/v1
  kind: StorageClass
  metadata: {name: fast, labels: {needed: "yes"}}
  provisioner: coracle.local/local-path
  volumeBindingMode: WaitForFirstConsumer
- apiVersion: scheduling.k8s.io/v1
  kind: PriorityClass
  metadata: {name: low, labels: {needed: "yes"}}
  value: -5
- apiVersion: node.k8s.io/v1
  kind: RuntimeClass
  metadata: {name: other, labels: {needed: "yes"}}
  handler: other
- apiVersion: networking.k8s.io/v1
  kind: IngressClass
  metadata: {name: other, labels: {needed: "yes"}}
  spec: {controller: example.com/other}
- apiVersion: resource.k8s.io/v1
  kind: DeviceClass
  metadata: {name: gpu, labels: {needed: "yes"}}
  spec: {}
- apiVersion: rbac.authorization.k8s.io/v1
  kind: ClusterRole
  metadata: {name: reader, labels: {needed: "yes"}}
  rules: [{apiGroups: [""], resources: [nodes], verbs: [get]}]
- apiVersion: rbac.authorization.k8s.io/v1
  kind: ClusterRoleBinding
  metadata: {name: reader, labels: {needed: "yes"}}
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: reader}
  subjects: [{kind: ServiceAccount, namespace: shop, name: default}]
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingWebhookConfiguration
  metadata: {name: shop, labels: {needed: "yes"}}
  webhooks:
  - {name: a.example.com, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {service: {namespace: shop, name: web}}}
- apiVersion: admissionregistration.k8s.io/v1
  kind: MutatingWebhookConfiguration
  metadata: {name: shop, labels: {needed: "yes"}}
  webhooks:
  - {name: a.example.com, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {service: {namespace: shop, name: web}}}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicy
  metadata: {name: a}
  spec:
    matchConstraints: &none {resourceRules: [{apiGroups: [none.test], apiVersions: [v1], operations: [CREATE], resources: [a]}]}
    validations: [{expression: "true"}]
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicyBinding
  metadata: {name: a}
  spec: {policyName: a, validationActions: [Warn]}
- apiVersion: admissionregistration.k8s.io/v1
  kind: MutatingAdmissionPolicy
  metadata: {name: a}
  spec:
    matchConstraints: *none
    reinvocationPolicy: Never
    mutations: [{patchType: ApplyConfiguration, applyConfiguration: {expression: "Object{}"}}]
- apiVersion: admissionregistration.k8s.io/v1
  kind: MutatingAdmissionPolicyBinding
  metadata: {name: a}
  spec: {policyName: a}
- apiVersion: apiregistration.k8s.io/v1
  kind: APIService
  metadata: {name: v1.apps}
- apiVersion: certificates.k8s.io/v1
  kind: CertificateSigningRequest
  metadata: {name: a}
  spec: {signerName: example.com/a, usages: [client auth], request: REQUEST}
- apiVersion: certificates.k8s.io/v1
  kind: ClusterTrustBundle
  metadata: {name: a}
  spec:
    trustBundle: "-----BEGIN CERTIFICATE-----\nMIIBLjCB4aADAgECAhQhAmPg0qGQxdkDAlqiQiHUvKp0uTAFBgMrZXAwDDEKMAgG\nA1UEAwwBYTAgFw0yNzAxMDkwNDAyNTFaGA8yMTI2MTIxNjA0MDI1MVowDDEKMAgG\nA1UEAwwBYTAqMAUGAytlcAMhAI2BCYpY5JPg5znTECCRWCNiUMwK5k07JkqZmI4g\n2GjLo1MwUTAdBgNVHQ4EFgQUGMslQdVqoEyFOwcp9SxiAsapXuYwHwYDVR0jBBgw\nFoAUGMslQdVqoEyFOwcp9SxiAsapXuYwDwYDVR0TAQH/BAUwAwEB/zAFBgMrZXAD\nQQCGGWFGz/L8S6rOzzXuP7S1cJnw4F9tFQaeD9rI3bGAtNeMLSdX7CWBGjfVBINm\nlLISFDXlRvAsh5vn2OhOWPAK\n-----END CERTIFICATE-----\n"
- apiVersion: certificates.k8s.io/v1
  kind: PodCertificateRequest
  metadata: {name: a, namespace: default}
  spec: {signerName: example.com/a, podName: p, podUID: u, serviceAccountName: a, serviceAccountUID: u, nodeName: a, nodeUID: u,
    stubPKCS10Request: "MH8wMwIBADAAMCowBQYDK2VwAyEAki/FsfeSm5OmrTmXEG7J+wq8c3zoXGVu8kZa+r1a6UOgADAFBgMrZXADQQDIdWpUEW3iOE3+9Kt5dNX2mHcmscUbHA3VrUQ1hFZQfaLfDeQhh7uAzx+x5rqePYDnwWZBWXUM6+ogLwgO1xkO"}
- apiVersion: resource.k8s.io/v1
  kind: DeviceTaintRule
  metadata: {name: a}
  spec: {deviceSelector: {driver: example.com}, taint: {key: a, effect: NoSchedule}}
- apiVersion: storagemigration.k8s.io/v1
  kind: StorageVersionMigration
  metadata: {name: a}
  spec: {resource: {group: "", resource: podtemplates}}
- apiVersion: flowcontrol.apiserver.k8s.io/v1
  kind: PriorityLevelConfiguration
  metadata: {name: a}
  spec: {type: Limited, limited: {nominalConcurrencyShares: 1, limitResponse: {type: Reject}}}
- apiVersion: flowcontrol.apiserver.k8s.io/v1
  kind: FlowSchema
  metadata: {name: a}
  spec: {priorityLevelConfiguration: {name: a}}
- apiVersion: networking.k8s.io/v1
  kind: ServiceCIDR
  metadata: {name: a}
  spec: {cidrs: [10.77.0.0/28]}
- apiVersion: networking.k8s.io/v1
  kind: IPAddress
  metadata: {name: 10.78.0.1}
  spec: {parentRef: {group: example.com, resource: orders, name: a}}
- apiVersion: resource.k8s.io/v1
  kind: ResourceSlice
  metadata: {name: a}
  spec: {driver: example.com, allNodes: true, pool: {name: a, generation: 1, resourceSliceCount: 1}}
- apiVersion: storage.k8s.io/v1
  kind: CSIDriver
  metadata: {name: example.com}
  spec: {attachRequired: false}
- apiVersion: storage.k8s.io/v1
  kind: CSINode
  metadata: {name: second}
  spec: {drivers: []}
- apiVersion: storage.k8s.io/v1
  kind: VolumeAttributesClass
  metadata: {name: a}
  driverName: example.com
  parameters: {speed: high}
- apiVersion: storage.k8s.io/v1
  kind: VolumeAttachment
  metadata: {name: second}
  spec:
    attacher: example.com
    nodeName: second
    source: {inlineVolumeSpec: {accessModes: [ReadWriteOnce], csi: {driver: example.com, volumeHandle: a}}}
- apiVersion: v1
  kind: PersistentVolume
  metadata: {name: a}
  spec: {capacity: {storage: 1Mi}, accessModes: [ReadOnlyMany], csi: {driver: example.com, volumeHandle: b}}
- apiVersion: v1
  kind: ServiceAccount
  metadata: {name: default, namespace: shop}
  automountServiceAccountToken: false
  imagePullSecrets: [{name: a}]
- apiVersion: v1
  kind: Secret
  metadata: {name: a, namespace: shop}
  data: {a: AP8K}
- apiVersion: v1
  kind: ConfigMap
  metadata: {name: a, namespace: shop}
  data: {a: "one\u2028two"}
- apiVersion: v1
  kind: LimitRange
  metadata: {name: a, namespace: shop}
  spec: {limits: [{type: PersistentVolumeClaim, max: {storage: 5Gi}}]}
- apiVersion: v1
  kind: ResourceQuota
  metadata: {name: low, namespace: shop}
  spec:
    hard: {pods: "1"}
    scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In, values: [low]}]}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: unused, namespace: shop}
  spec: &claim {storageClassName: fast, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
- apiVersion: v1
  kind: Service
  metadata: {name: web, namespace: shop}
  spec: {type: NodePort, ports: [{port: 80}]}
- apiVersion: v1
  kind: Endpoints
  metadata: {name: web, namespace: shop}
  subsets: [{addresses: [{ip: 192.0.2.200}], ports: [{port: 80}]}]
- apiVersion: discovery.k8s.io/v1
  kind: EndpointSlice
  metadata: {name: a, namespace: shop}
  addressType: IPv4
  endpoints: [{addresses: [192.0.2.201]}]
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: a, namespace: shop}
  spec: {ingressClassName: other, defaultBackend: {service: {name: web, port: {number: 80}}}}
- apiVersion: networking.k8s.io/v1
  kind: NetworkPolicy
  metadata: {name: a, namespace: shop}
  spec: {podSelector: {matchLabels: {app: none}}}
- apiVersion: rbac.authorization.k8s.io/v1
  kind: Role
  metadata: {name: a, namespace: shop}
  rules: [{apiGroups: [""], resources: [pods], verbs: [get]}]
- apiVersion: rbac.authorization.k8s.io/v1
  kind: RoleBinding
  metadata: {name: a, namespace: shop}
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: a}
  subjects: [{kind: ServiceAccount, name: default}]
- apiVersion: coordination.k8s.io/v1
  kind: Lease
  metadata: {name: a, namespace: shop}
  spec: {holderIdentity: a}
- apiVersion: policy/v1
  kind: PodDisruptionBudget
  metadata: {name: a, namespace: shop}
  spec: {minAvailable: 2, selector: {matchLabels: {app: db}}}
- apiVersion: storage.k8s.io/v1
  kind: CSIStorageCapacity
  metadata: {name: a, namespace: shop}
  storageClassName: fast
  capacity: 1Gi
- apiVersion: resource.k8s.io/v1
  kind: ResourceClaim
  metadata: {name: a, namespace: shop}
  spec: &devices {devices: {requests: [{name: a, exactly: {deviceClassName: gpu}}]}}
- apiVersion: resource.k8s.io/v1
  kind: ResourceClaimTemplate
  metadata: {name: a, namespace: shop}
  spec: {spec: *devices}
- apiVersion: apps/v1
  kind: ControllerRevision
  metadata: {name: a, namespace: shop}
  revision: 3
  data: {a: b}
- apiVersion: v1
  kind: Pod
  metadata: {name: a, namespace: shop}
  spec: &idle {runtimeClassName: other, nodeSelector: {exists: "no"}, containers: [{name: a, image: a}]}
- apiVersion: v1
  kind: PodTemplate
  metadata: {name: a, namespace: shop}
  template: {spec: *idle}
- apiVersion: v1
  kind: ReplicationController
  metadata: {name: a, namespace: shop}
  spec: {replicas: 0, template: {metadata: {labels: {app: controller}}, spec: *idle}}
- apiVersion: apps/v1
  kind: ReplicaSet
  metadata: {name: a, namespace: shop}
  spec:
    replicas: 0
    selector: {matchLabels: {app: set}}
    template: {metadata: {labels: {app: set}}, spec: *idle}
- apiVersion: apps/v1
  kind: DaemonSet
  metadata: {name: a, namespace: shop}
  spec:
    selector: {matchLabels: {app: daemon}}
    template: {metadata: {labels: {app: daemon}}, spec: *idle}
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: limited, namespace: shop}
  spec:
    replicas: 0
    selector: {matchLabels: {app: limited}}
    template:
      metadata: {labels: {app: limited}}
      spec: {priorityClassName: low, nodeSelector: {exists: "no"}, containers: [{name: a, image: a}]}
- apiVersion: batch/v1
  kind: Job
  metadata: {name: a, namespace: shop}
  spec: &job {suspend: true, template: {spec: {restartPolicy: Never, containers: [{name: a, image: a}]}}}
- apiVersion: batch/v1
  kind: CronJob
  metadata: {name: a, namespace: shop}
  spec: {suspend: true, schedule: "0 0 1 1 *", jobTemplate: {spec: *job}}
- apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  metadata: {name: a, namespace: shop}
  spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: ReplicaSet, name: a}}
- apiVersion: apps/v1
  kind: StatefulSet
  metadata: {name: db, namespace: shop}
  spec:
    replicas: 3
    podManagementPolicy: Parallel
    selector: &db {matchLabels: {app: db}}
    volumeClaimTemplates: [{metadata: {name: data}, spec: *claim}]
    template:
      metadata: {labels: {app: db}}
      spec:
        terminationGracePeriodSeconds: 0
        affinity:
          podAntiAffinity:
            requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: kubernetes.io/hostname, labelSelector: *db}]
        containers:
        - {name: db, image: "images.test/busybox:1.0", imagePullPolicy: Never, volumeMounts: [{name: data, mountPath: /data}]}
