# The differences from kube-apiserver 1.34 that Coracle keeps. Each pattern must match the whole of its part of a report:
#
#   request         KIND VERB[/SUBRESOURCE]
#   difference      The aspect and the place
#   upstream, ours  The value, or the message of the refusal
#   change          What the request has changed
#
# Every run sends each `example`, and fails if an entry matches nothing. A step is `VERB[/SUBRESOURCE] MANAGER`, a body, and
# the change if the entry has a pattern for it.

# Upstream's oddities.

- reason: Upstream gives ownership of any field through `resize` and `ephemeralcontainers`, though it ignores the values
  request: Pod \w+/(resize|ephemeralcontainers)
  difference: owners .*|we accept 409/200|code 409/(422|500)|we omit \S+ conflict with .*
  example:
    v1 Pod:
    - &pod [apply a, {spec: &containers {containers: [{name: a, image: a}]}}]
    - [apply/resize b, {spec: {containers: [{name: a, image: b}]}}]

- reason: Upstream rearranges the owners of the replicas on `scale`
  request: \w+ \w+/scale
  difference: owners .*\.f:spec(\.f:replicas|\.\.)?
  example:
    apps/v1 Deployment:
    - [create a, {spec: &workload {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: *containers}}}]
    - [merge/scale b, {spec: {replicas: 1}}]

- reason: Upstream cannot apply to the `scale` of a custom resource
  request: Widget apply/scale
  difference: (we accept|code) (409|500)/\d+|we (omit|name) \.spec\.replicas conflict with .*
  example:
    example.test/v1 Widget:
    - &widget [create a, {spec: {color: red}}]
    - [apply/scale b, {apiVersion: autoscaling/v1, kind: Scale, spec: {replicas: 1}}]
    - [apply/scale b, {apiVersion: autoscaling/v1, kind: Scale, spec: {replicas: 2}}]

- reason: Upstream wraps 2^31 around in patches, where Coracle rejects the patch
  request: \w+ (strategic|apply)(/\w+)?
  difference: we reject 20[01]/422|we name patch|we omit .*
  ours: '.*json: cannot unmarshal number 2147483648 into Go .* of type int32'
  example:
    coordination.k8s.io/v1 Lease: [[apply a, {spec: {leaseTransitions: 2147483648}}]]

- reason: Upstream forgets all owners if an item of a list lacks its key
  request: \w+ (create|update|merge|strategic)(/\w+)?
  difference: untracked
  example:
    v1 ServiceAccount: [[create a, {secrets: [{kind: Pod}]}]]

- reason: Upstream cannot apply to an object in which an item of a list lacks its key
  request: \w+ apply(/\w+)?
  difference: (we accept|code) 500/\d+
  upstream: failed to create (manager|typed live).*omits all key fields.*
  example:
    v1 ServiceAccount: [[create a, {secrets: [{kind: Pod}]}], [apply b, {}]]

- reason: Upstream counts an empty map as a change of the atomic list around it
  request: &update \w+ (update|merge|strategic)(/\w+)?
  difference: owners .*
  change: '.*\.(matchLabels|limits|requests|labels|annotations|min|max|default|defaultRequest|max\w+Ratio|\w+Topology|allocatedResources) = \{\}'
  example:
    v1 LimitRange:
    - &limits [create a, {spec: {limits: [{type: Pod, max: {cpu: "1"}}]}}]
    - [merge b, {spec: {limits: [{type: Pod, max: {cpu: "1"}, min: {}}]}}, ".spec.limits[].min = {}"]

- reason: Upstream counts another spelling of a quantity or a time as a change of the atomic list around it
  request: *update
  difference: owners .*
  change: '\S*\[\]\S* = ("(1000m|1024Mi|0\.1)"|0\.5)|\S*\[\]\.capacity\.\w+\.value = null|.*:05\.678901\+02:00".*'
  example:
    v1 LimitRange: [*limits, [merge b, {spec: {limits: [{type: Pod, max: {cpu: 1000m}}]}}, '.spec.limits[].max.cpu = "1000m"']]

- reason: Upstream counts a generation for a field that it does not store
  request: (ResourceSlice|EndpointSlice) \w+|NetworkPolicy apply
  difference: object \.metadata\.generation
  example:
    discovery.k8s.io/v1 EndpointSlice:
    - [create a, {addressType: IPv4, endpoints: [{addresses: [192.0.2.7]}]}]
    - [merge a, {endpoints: [{addresses: [192.0.2.7], deprecatedTopology: {a: b}}]}]

- reason: Upstream counts a generation for an empty list or map
  request: \w+ \w+(/\w+)?
  difference: object \.metadata\.generation
  change: &empty '.* = (\{\}|\[\])'
  example:
    networking.k8s.io/v1 NetworkPolicy: [[create a, {spec: {}}], [merge a, {spec: {ingress: []}}, ".spec.ingress = []"]]

- reason: Upstream believes the QoS class that a new pod claims
  request: Pod (create|apply)
  difference: object \.status\.qosClass
  example:
    v1 Pod: [[create a, {spec: *containers, status: {qosClass: Guaranteed}}]]

- reason: Upstream stores an ExternalName's traffic policy but hides it, except in the response of `status`
  request: Service \w+(/status)?
  difference: object \.spec\.internalTrafficPolicy
  upstream: Cluster|Local
  ours: <absent>
  example:
    v1 Service:
    - &external [apply a, {spec: {type: ExternalName, externalName: a.test, internalTrafficPolicy: Cluster}}]
    - [merge/status a, {status: {}}]

- reason: The hidden traffic policy of an ExternalName changes its owners upstream
  request: Service \w+
  difference: owners .*\.f:spec\.f:internalTrafficPolicy
  example:
    v1 Service: [*external, [update b, {spec: {type: ExternalName, externalName: a.test}}]]

- reason: Upstream responds with 500 to an update that repeats a node port
  request: Service \w+
  difference: code 500/422
  upstream: 'duplicate nodePort: \{\w+ \d+\}'
  example:
    v1 Service:
    - [create a, {spec: {type: NodePort, ports: [&port {port: 80, nodePort: 30001}]}}]
    - [merge a, {spec: {ports: [*port, *port]}}]

- reason: Upstream responds with 500 to a pod whose RuntimeClass has an empty name
  request: Pod \w+
  difference: code 500/403
  upstream: resource name may not be empty
  ours: .*RuntimeClass "" not found
  example:
    v1 Pod: [[create a, {spec: {<<: *containers, runtimeClassName: ""}}]]

- reason: Upstream cannot decode a template generation that is no number
  request: DaemonSet \w+(/status)?
  difference: (we accept|code) \d+/\d+|we (omit|name) .*
  upstream: '.*strconv\.ParseInt: parsing .*'
  example:
    apps/v1 DaemonSet: [[apply a, {metadata: {annotations: {deprecated.daemonset.template.generation: a}}, spec: *workload}]]

- reason: Upstream stores an HPA as autoscaling/v1, and the conversions move the owners of its metrics and annotations
  request: HorizontalPodAutoscaler \w+(/status)?
  difference: owners .*(\.f:(metrics|currentMetrics)|autoscaling/v1 \w*\.f:metadata\..*|\.f:autoscaling\.alpha\.kubernetes\.io/.*)
  example:
    autoscaling/v2 HorizontalPodAutoscaler:
    - - apply a
      - spec:
          scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: a}
          maxReplicas: 2
          metrics: [{type: Resource, resource: {name: web, target: {type: AverageValue, averageValue: 1.5Gi}}}]
    - [merge b, {spec: {maxReplicas: 3}}]

- reason: Upstream fills a Node's emptied `allocatable` only when it reads the Node, so the field loses its owners
  request: Node \w+(/status)?
  difference: owners .*\.f:status\.f:allocatable\b.*
  change: \.status\.allocatable\b.*
  example:
    v1 Node:
    - [create a, {spec: {unschedulable: true}}]
    - [apply/status a, {status: {capacity: {cpu: "1"}, allocatable: {cpu: "1"}}}]
    - [merge/status b, {status: {allocatable: {cpu: null}}}, .status.allocatable.cpu = null]

- reason: Upstream takes an empty key of a PV's node affinity for the GA name of any label
  request: PersistentVolume \w+
  difference: we name nodeAffinity
  upstream: '.*\.key: Invalid value: "".*'
  example:
    v1 PersistentVolume:
    - - create a
      - spec:
          capacity: {storage: 1Gi}
          accessModes: [ReadWriteOnce]
          local: {path: /a}
          nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: a, operator: Exists}]}]}}
    - [merge a, {spec: {nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{operator: Exists}]}]}}}}]

- reason: Upstream panics on an Indexed Job that has a success policy and no completions
  request: (Cron)?Job \w+
  difference: code 599/422
  ours: '.*spec\.completions: Required value.*'
  example:
    batch/v1 Job: [[create a, {spec: {completionMode: Indexed, parallelism: 1, successPolicy: {rules: [{succeededIndexes: "0"}]}}}]]

- reason: Upstream shortens a long key of a device in the path
  request: ResourceSlice \w+
  difference: we (omit \S+\[a+\.\.\.a+\]|name \S+\[a{97,}\])\S*
  example:
    resource.k8s.io/v1 ResourceSlice:
    - - create a
      - spec: {devices: [{attributes: {aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa: {}}}]}

- reason: Upstream loses the schema of `selectableFields` if the versions of a CRD differ in those fields but not in their schema
  request: CustomResourceDefinition \w+
  difference: we accept 422/201|we (omit|name) spec\.versions\[\d+\]\.selectableFields\S*
  upstream: '.*selectableFields: Invalid value: "": may only be set when .*'
  example:
    apiextensions.k8s.io/v1 CustomResourceDefinition:
    - - create a
      - metadata: {name: caps.example.test}
        spec:
          <<: &caps {group: example.test, scope: Cluster, names: {plural: caps, kind: Cap}}
          versions:
          - &stored {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, properties: {a: {type: string}}}}}
          - {<<: *stored, name: v2, storage: false, selectableFields: [{jsonPath: .a}]}

- reason: Upstream calls the storage version of a CRD missing if its name is repeated
  request: CustomResourceDefinition \w+
  difference: we omit status\.storedVersions
  ours: .*must contain unique version names.*
  example:
    apiextensions.k8s.io/v1 CustomResourceDefinition:
    - [create a, {metadata: {name: caps.example.test}, spec: {<<: *caps, versions: [*stored, *stored]}}]

- reason: Upstream numbers the volumes of claim templates in the random order of a Go map
  request: StatefulSet \w+
  difference: we (omit|name) spec\.template\.spec\.volumes\[\d+\]\.(name|persistentVolumeClaim\.claimName)
  upstream: &unnamed-volume '.*\.volumes\[\d+\]\.name: (Required|Invalid) value.*'
  ours: *unnamed-volume
  change: '\.spec\.volumeClaimTemplates\b.*'
  example:
    # One step in eight has Coracle's order by chance.
    apps/v1 StatefulSet:
    - &unnamed
      - create a
      - spec:
          selector: {matchLabels: {a: b}}
          template: {metadata: {labels: {a: b}}, spec: *containers}
          volumeClaimTemplates:
          - &template {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
          - {<<: *template, metadata: {name: a}}
          - {<<: *template, metadata: {name: b}}
          - {<<: *template, metadata: {name: c}}
          - {<<: *template, metadata: {name: d}}
          - {<<: *template, metadata: {name: e}}
          - {<<: *template, metadata: {name: f}}
          - {<<: *template, metadata: {name: g}}
      - .spec.volumeClaimTemplates add {}
    - *unnamed
    - *unnamed
    - *unnamed
    - *unnamed
    - *unnamed
    - *unnamed
    - *unnamed

# Upstream changed these after 1.34, without a gate.

- reason: 1.34 validates the immutable spec of a ResourceClaim again
  request: &claims ResourceClaim(Template)? \w+(/status)?
  difference: we omit spec\..*
  ours: '.*\bspec: Invalid value: .*: field is immutable.*'
  example:
    resource.k8s.io/v1 ResourceClaim:
    - [create a, {spec: {devices: {requests: [&request {name: a, exactly: {deviceClassName: a}}]}}}]
    - [merge a, {spec: {devices: {requests: [{name: a}]}}}]

- reason: 1.34 reports a repeated device, request or consumer at its key, and not at the item
  request: Resource(Claim|ClaimTemplate|Slice) \w+(/status)?
  difference: we omit \S+\]\.(name|uid|deviceID)|we name \S+\]
  upstream: '.*\]\.(name|uid|deviceID): Duplicate value: .*'
  example:
    resource.k8s.io/v1 ResourceClaim: [[create a, {spec: {devices: {requests: [*request, *request]}}}]]

- reason: 1.34 also checks the subrequests of a request that has both `exactly` and `firstAvailable`
  request: ResourceClaim(Template)? \w+
  difference: we omit \S+\.firstAvailable\[\d+\]\S*
  upstream: &both-set .*`firstAvailable` is required, but multiple fields are set.*
  ours: *both-set
  example:
    resource.k8s.io/v1 ResourceClaim:
    - [create a, {spec: {devices: {requests: [{<<: *request, firstAvailable: [{name: a, deviceClassName: a, allocationMode: a}]}]}}}]

- reason: 1.34 forgets to drop a ResourceClaim's tolerations and `distinctAttribute`
  request: *claims
  difference: .*
  change: '.*[."](tolerations|distinctAttribute)\b.*'
  example:
    resource.k8s.io/v1 ResourceClaim:
    - [create a, {spec: {devices: {constraints: [{distinctAttribute: a/b}]}}}, '.spec.devices.constraints[].distinctAttribute = "a/b"']

- reason: 1.34 writes absent devices as null
  request: ResourceSlice \w+
  difference: object \.spec\.devices
  upstream: "null"
  example:
    resource.k8s.io/v1 ResourceSlice: [[create a, {spec: {driver: a.test, nodeName: a, pool: {name: a, resourceSliceCount: 1}}}]]

- reason: 1.34 gives an owner to absent devices
  request: ResourceSlice \w+
  difference: owners .*\.f:spec\.f:devices
  upstream: owned
  example:
    resource.k8s.io/v1 ResourceSlice:
    - [create a, {spec: {driver: a.test, nodeName: a, pool: {name: a, resourceSliceCount: 1}, devices: [{name: a}]}}]
    - [merge b, {spec: {devices: null}}]

- reason: 1.34 lets `status` own the metadata of a custom resource or a ResourceClaim
  request: &status (Widget|ResourceClaim) \w+/status
  difference: owners .*\.f:metadata\b.*
  example:
    example.test/v1 Widget: [*widget, [apply/status b, {metadata: {labels: {a: b}}, status: {phase: a}}]]

- reason: 1.34 lets `status` conflict over that metadata
  request: *status
  difference: (we accept|code) 409/\d+|we omit \.metadata\..*
  upstream: 'Apply failed with .* \.metadata\..*'
  example:
    example.test/v1 Widget: [[create a, {metadata: {labels: {a: a}}}], [apply/status b, {metadata: {labels: {a: b}}}]]

- reason: 1.34 lets `status` drop the names of a pod's ResourceClaims
  request: Pod \w+/status
  difference: object \.status\.resourceClaimStatuses
  example:
    v1 Pod:
    - [create a, {spec: {<<: *containers, resourceClaims: [{name: a, resourceClaimTemplateName: a}]}}]
    - [merge/status a, {status: {resourceClaimStatuses: [{name: a, resourceClaimName: a}]}}]
    - [merge/status a, {status: {resourceClaimStatuses: null}}]

- reason: 1.34 lets a resize add any resource to a container that has none
  request: Pod \w+/resize
  difference: we reject 200/422|we name spec(\.initContainers\[\d+\])?
  ours: .*only cpu and memory .*
  change: .*(example|hugepages|storage).*
  example:
    v1 Pod:
    - *pod
    - [strategic/resize a, {spec: {containers: [{name: a, resources: {limits: {ephemeral-storage: 1Gi}}}]}}, ephemeral-storage]

# Deliberate.

- reason: Coracle has a metrics server built in
  request: discovery
  difference: discovery \.(metrics\.k8s\.io|/apis/metrics\.k8s\.io/v1beta1/(nodes|pods))
  upstream: <absent>

- reason: The write that creates a CRD establishes it
  request: CustomResourceDefinition create
  difference: object \.status\.(acceptedNames\.\w+|conditions)
  example:
    apiextensions.k8s.io/v1 CustomResourceDefinition:
    - - create a
      - metadata: {name: hats.example.test}
        spec:
          group: example.test
          scope: Cluster
          names: {plural: hats, kind: Hat}
          versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]

- reason: An invalid status does not block later updates of a Node
  request: Node \w+
  difference: we accept 422/200|we omit (metadata\.nodeSwapStatus|status)\b.*
  upstream: '.*(invalid: \[?|, )(metadata\.nodeSwapStatus|status\.).*'
  example:
    v1 Node:
    - [create a, {status: {addresses: [&address {type: Hostname, address: a}, *address]}}]
    - [merge a, {metadata: {finalizers: [example.test/a]}}]

- reason: An empty list or map is accepted where upstream allows only an absent one
  request: \w+ \w+(/\w+)?
  difference: we accept 4\d\d/20[01]|we omit .*
  upstream: '.*(not be set|Forbidden: (field is immutable|updates to)|[oO]verhead|dependencies).*'
  change: *empty
  example:
    v1 Pod: [[create a, {spec: {<<: *containers, overhead: {}}}, ".spec.overhead = {}"]]

- reason: An object that is applied to a custom resource as `{}` stays, where upstream's pruning makes it null
  request: Widget apply
  difference: object \.spec\.free\b.*
  upstream: "null"
  ours: \{\}
  example:
    example.test/v1 Widget: [[apply a, {spec: {free: {a: {b: c}}}}], [apply a, {spec: {free: {a: {}}}}]]

- reason: A null that is applied to a custom resource, or left by pruning, is omitted where upstream fails
  request: Widget apply(/status)?
  difference: we accept 422/20[01]|we (omit|name) .*
  upstream: '.*Invalid value: "null".*'
  example:
    example.test/v1 Widget: [[apply a, {spec: {color: null}}]]

- reason: A resize of a sidecar's other resources is refused at the container, where 1.34 names the spec
  request: Pod \w+/resize
  difference: we omit spec|we name spec\.initContainers\[\d+\]
  upstream: '.*spec: Forbidden: only cpu and memory resources for sidecar containers are mutable.*'
  ours: .*only cpu and memory resources for init or sidecar containers are mutable.*
  example:
    v1 Pod:
    - [create a, {spec: {<<: *containers, initContainers: [{name: b, image: a, restartPolicy: Always, resources: {requests: {cpu: "1"}}}]}}]
    - [strategic/resize a, {spec: {initContainers: [{name: b, resources: {requests: {ephemeral-storage: 1Gi}}}]}}]
