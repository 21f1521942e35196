# Valid objects to grow. The schema supplies the fields and kinds that are not here.
#
# The first item of a list, or entry of a map, is repeated. In each copy {n} is its number, {p} the number before,
# and {ip} and {port} are an address and a port of its own. A text that ends with a comma is repeated as a list.
apiVersion: v1
kind: Pod
metadata: {labels: {"l{n}": a}, annotations: {"a{n}": a}}
spec:
  initContainers:
  - {name: "i{n}", image: i, restartPolicy: Always, resources: {limits: {"a.test/i{n}": "0"}}}
  containers:
  - name: "c{n}"
    image: i
    args: ["$(V0)"]
    env: [{name: "V{n}", value: "$(V{p})$(V{p})"}]
    ports: [{name: "p{n}", containerPort: "{port}"}]
    resources: {requests: {cpu: 1m}, limits: {"a.test/c{n}": "0"}}
    volumeMounts: [{name: v0, mountPath: "/m{n}"}]
  volumes:
  - name: "v{n}"
    projected: {sources: [{configMap: {name: "m{n}", items: [{key: k, path: "f{n}"}]}}]}
  tolerations: [{key: "t{n}", operator: Exists}]
  topologySpreadConstraints:
  - {maxSkew: 1, topologyKey: "k{n}", whenUnsatisfiable: DoNotSchedule, nodeTaintsPolicy: Honor, labelSelector: {}, matchLabelKeys: ["l{n}"]}
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{matchExpressions: [{key: "k{n}", operator: NotIn, values: ["x{n}"]}]}]
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
      - {topologyKey: "k{n}", labelSelector: {matchExpressions: [{key: "e{n}", operator: NotIn, values: ["x{n}"]}]}, matchLabelKeys: ["l{n}"]}
---
# Fits the node at any size, and its variables stay small.
apiVersion: v1
kind: Pod
metadata:
  finalizers: ["a.test/f{n}"]
  ownerReferences: [{apiVersion: v1, kind: ConfigMap, name: "o{n}", uid: "o{n}"}]
spec:
  containers: [{name: "c{n}", image: i, args: ["$(V{n})"], env: [{name: "V{n}", value: x}]}]
---
apiVersion: v1
kind: Pod
spec:
  containers: [{name: "c{n}", image: i}]
  resourceClaims: [{name: "r{n}", resourceClaimTemplateName: t}]
  volumes:
  - name: "v{n}"
    ephemeral: {volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}}
---
apiVersion: v1
kind: PodTemplate
template: {spec: {containers: [{name: "c{n}", image: i}]}}
---
apiVersion: v1
kind: ReplicationController
spec:
  replicas: 1
  template:
    metadata: {labels: {"l{n}": a}}
    spec: {containers: [{name: "c{n}", image: i}]}
---
apiVersion: apps/v1
kind: ControllerRevision
revision: 1
data: {"k{n}": a}
---
apiVersion: apps/v1
kind: Deployment
spec:
  replicas: 1
  selector: {matchLabels: {"l{n}": a}}
  template:
    metadata: {labels: {"l{n}": a}}
    spec:
      containers: [{name: "c{n}", image: i, env: [{name: "V{n}", value: x}]}]
      volumes: [{name: "v{n}", emptyDir: {}}]
---
apiVersion: apps/v1
kind: ReplicaSet
spec:
  replicas: 1
  selector: {matchLabels: {"l{n}": a}}
  template:
    metadata: {labels: {"l{n}": a}}
    spec:
      containers: [{name: "c{n}", image: i, env: [{name: "V{n}", value: x}]}]
      volumes: [{name: "v{n}", emptyDir: {}}]
---
apiVersion: apps/v1
kind: DaemonSet
spec:
  selector: {matchLabels: {"l{n}": a}}
  template:
    metadata: {labels: {"l{n}": a}}
    spec:
      containers: [{name: "c{n}", image: i, env: [{name: "V{n}", value: x}]}]
      volumes: [{name: "v{n}", emptyDir: {}}]
---
apiVersion: apps/v1
kind: StatefulSet
spec:
  replicas: 1
  podManagementPolicy: Parallel
  volumeClaimTemplates:
  - {metadata: {name: "d{n}"}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  selector: {matchLabels: {"l{n}": a}}
  template:
    metadata: {labels: {"l{n}": a}}
    spec:
      containers: [{name: "c{n}", image: i, env: [{name: "V{n}", value: x}]}]
      volumes: [{name: "v{n}", emptyDir: {}}]
---
apiVersion: batch/v1
kind: Job
spec:
  parallelism: 1
  completions: 10000
  completionMode: Indexed
  podFailurePolicy: {rules: [{action: Ignore, onExitCodes: {containerName: c0, operator: In, values: ["{port}"]}}]}
  successPolicy: {rules: [{succeededIndexes: "{n},"}]}
  template:
    metadata: {labels: {"l{n}": a}}
    spec:
      restartPolicy: Never
      containers: [{name: "c{n}", image: i, env: [{name: "V{n}", value: x}]}]
      volumes: [{name: "v{n}", emptyDir: {}}]
---
apiVersion: batch/v1
kind: CronJob
spec:
  schedule: "* * * * *"
  jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: "c{n}", image: i}]}}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
spec: {minAvailable: 1, selector: {matchExpressions: [{key: "e{n}", operator: NotIn, values: ["x{n}"]}]}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: d}
  maxReplicas: 10000
  metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 1}}}]
---
apiVersion: autoscaling/v1
kind: HorizontalPodAutoscaler
metadata: {labels: {"l{n}": a}}
spec: {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: d}, maxReplicas: 10000}
---
apiVersion: v1
kind: Event
metadata: {labels: {"l{n}": a}}
involvedObject: {namespace: "n"}
---
apiVersion: events.k8s.io/v1
kind: Event
metadata: {labels: {"l{n}": a}}
regarding: {namespace: "n"}
eventTime: "2026-01-01T00:00:00.000000Z"
type: Normal
action: a
reason: r
reportingController: a.test/c
reportingInstance: i
---
apiVersion: v1
kind: Service
metadata: {labels: {"l{n}": a}}
spec:
  type: LoadBalancer
  clusterIP: 10.96.0.9
  clusterIPs: [10.96.0.9]
  ipFamilies: [IPv4]
  ipFamilyPolicy: SingleStack
  selector: {"l{n}": a}
  ports: [{name: "p{n}", port: "{port}", protocol: UDP}]
  externalIPs: ["{ip}"]
  loadBalancerSourceRanges: ["{ip}/32"]
---
apiVersion: v1
kind: Endpoints
metadata: {labels: {"l{n}": a}, annotations: {"a{n}": a}}
subsets: [{addresses: [{ip: "{ip}"}], ports: [{name: "p{n}", port: "{port}"}]}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
addressType: IPv4
endpoints: [{addresses: ["{ip}"]}]
ports: [{name: "p{n}", port: "{port}"}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
spec:
  podSelector: {}
  ingress:
  - from: [{ipBlock: {cidr: 172.16.0.0/12, except: ["{ip}/32"]}}]
    ports: [{port: "{port}", endPort: 60000}]
  egress:
  - to: [{podSelector: {matchLabels: {"l{n}": a}}}]
    ports: [{port: "p{n}"}]
---
apiVersion: v1
kind: PersistentVolumeClaim
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: LimitRange
spec: {limits: [{type: "a.test/t{n}", max: {"a.test/r{n}": "2"}, min: {"a.test/r{n}": "1"}}]}
---
apiVersion: v1
kind: ResourceQuota
spec: {hard: {"requests.a.test/r{n}": "1"}, scopes: [NotTerminating]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
rules: [{apiGroups: ["g{n}"], resources: ["r{n}"], verbs: ["v{n}"]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
roleRef: {kind: Role, name: r}
subjects: [{kind: User, name: "u{n}"}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {labels: {"l{n}": a}}
spec: {devices: {requests: [{name: "r{n}", exactly: {deviceClassName: c}}]}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  annotations:
    coracle.local/share-with: "n{n},"
    nginx.ingress.kubernetes.io/rewrite-target: "/r"
    nginx.ingress.kubernetes.io/ssl-redirect: "true"
    nginx.ingress.kubernetes.io/server-alias: "a{n}.test,"
    nginx.ingress.kubernetes.io/from-to-www-redirect: "true"
    nginx.ingress.kubernetes.io/affinity: "cookie"
    nginx.ingress.kubernetes.io/session-cookie-name: "c"
    nginx.ingress.kubernetes.io/session-cookie-path: "/c"
    nginx.ingress.kubernetes.io/session-cookie-domain: "d"
    nginx.ingress.kubernetes.io/upstream-vhost: "v"
    nginx.ingress.kubernetes.io/x-forwarded-prefix: "/x"
    nginx.ingress.kubernetes.io/upstream-hash-by: "h"
    nginx.ingress.kubernetes.io/app-root: "/a"
spec:
  ingressClassName: coracle
  tls: [{secretName: "s{n}"}]
  rules:
  - host: "h{n}.test"
    http: {paths: [{path: "/p{n}", pathType: Prefix, backend: {service: {name: s, port: {number: 80}}}}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  annotations:
    nginx.ingress.kubernetes.io/allowlist-source-range: "{ip},"
    nginx.ingress.kubernetes.io/denylist-source-range: "{ip},"
    nginx.ingress.kubernetes.io/limit-rps: "1"
    nginx.ingress.kubernetes.io/limit-allowlist: "{ip},"
    nginx.ingress.kubernetes.io/auth-url: "http://$host/auth"
    nginx.ingress.kubernetes.io/auth-signin: "http://in.test/s"
    nginx.ingress.kubernetes.io/auth-response-headers: "x-h{n},"
    nginx.ingress.kubernetes.io/enable-cors: "true"
    nginx.ingress.kubernetes.io/cors-allow-origin: "http://o{n}.test,"
    nginx.ingress.kubernetes.io/cors-allow-headers: "x-h{n},"
    nginx.ingress.kubernetes.io/permanent-redirect: "http://r.test/r"
spec:
  ingressClassName: coracle
  tls: [{secretName: "s{n}"}]
  rules:
  - host: "h{n}.test"
    http: {paths: [{path: "/p{n}", pathType: Prefix, backend: {service: {name: s, port: {number: 80}}}}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  annotations:
    nginx.ingress.kubernetes.io/canary: "true"
    nginx.ingress.kubernetes.io/canary-by-header: "x-c"
    nginx.ingress.kubernetes.io/canary-by-header-value: "v"
    nginx.ingress.kubernetes.io/canary-by-cookie: "c"
    nginx.ingress.kubernetes.io/configuration-snippet: "#\nadd_header x-h{n} v; #,"
spec:
  ingressClassName: coracle
  tls: [{secretName: "s{n}"}]
  rules:
  - host: "h{n}.test"
    http: {paths: [{path: "/p{n}", pathType: Prefix, backend: {service: {name: s, port: {number: 80}}}}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {annotations: {coracle.local/share-with: "n{n},"}}
spec:
  gatewayClassName: coracle
  addresses: [{value: "{ip}"}]
  listeners: [{name: "l{n}", port: 443, protocol: HTTPS, hostname: "h{n}.test", tls: {certificateRefs: [{name: "s{n}"}]}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {annotations: {coracle.local/share-with: "n{n},"}}
spec:
  parentRefs: [{name: edge}]
  hostnames: ["h{n}.test"]
  rules:
  - matches: [{path: {value: "/p{n}"}, headers: [{name: "x-h{n}", value: v}]}]
    filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: "x-s{n}", value: v}]}}]
    backendRefs: [{name: "s{n}", port: 80}]
---
apiVersion: certificates.k8s.io/v1
kind: PodCertificateRequest
spec:
  signerName: a.test/s
  podName: p
  podUID: u
  serviceAccountName: a
  serviceAccountUID: u
  nodeName: a
  nodeUID: u
  stubPKCS10Request: MH8wMwIBADAAMCowBQYDK2VwAyEAki/FsfeSm5OmrTmXEG7J+wq8c3zoXGVu8kZa+r1a6UOgADAFBgMrZXADQQDIdWpUEW3iOE3+9Kt5dNX2mHcmscUbHA3VrUQ1hFZQfaLfDeQhh7uAzx+x5rqePYDnwWZBWXUM6+ogLwgO1xkO
  unverifiedUserAnnotations: {"a.test/a{n}": a}
