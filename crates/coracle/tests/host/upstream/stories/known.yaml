# The differences from the controllers, the kubelet and kube-proxy of Kubernetes 1.34, and from CoreDNS 1.8.4, that Coracle keeps.
# What upstream leaves to chance needs no entry, because the judge retells the story until upstream gives our value too.
#
# Each entry has these patterns. Each must match the whole of its part of a report, and none may accept anything:
#
#   story           The kind of story. Those of the kubelets are of the kind `pod`, and the proxies' kinds are their modes
#   steps           The steps so far, one on each line. For DNS and the proxies, the last line is the query or the probe
#   difference      A field, an Event, or what else differs
#   upstream, ours  The value, in JSON unless it is a text. Of a list in an object or a DNS response, only the members that the other lacks
#
# `also` lists the differences that follow from this one, each as [difference, upstream, ours]. They are excused only beside it.
# `events` lists the Events that only upstream then reports.
# `ends` says why the same steps can no longer be taken on both sides. Without it, the story goes on.
# The gate tells the story that each `example` names, and fails if an entry matches nothing.

# Changed since 1.34.

- reason: From 1.37, the condition PodReadyToStartContainers has a reason while a pod has no sandbox
  example: pod-9
  story: pod
  steps: create \{.*
  difference: condition PodReadyToStartContainers
  upstream: 'False'
  ours: False PodSandboxNotReady

- reason: From 1.36, a Job that is suspended loses its start time
  example: job-6
  story: job
  steps: '.*\nPATCH [^\n]*"suspend": true.*'
  difference: Job\.status\.startTime
  upstream: \*
  ours: 'null'

- reason: From 1.37, the current revision of a StatefulSet with OnDelete advances once all pods are updated
  example: statefulset-10
  story: statefulset
  steps: .*OnDelete.*
  difference: StatefulSet\.status\.currentRevision
  upstream: app-v\d+-[a-z-]+
  ours: app-v\d+-[a-z-]+
  also:
  - [StatefulSet\.status\.currentReplicas, 'null', \d+]

- reason: From 1.37, a StatefulSet with OnDelete and no history loses its old revision once no pod has it
  example: statefulset-136425516
  story: statefulset
  steps: '.*OnDelete.*"revisionHistoryLimit": 0.*\{"replicas": 0\}.*'
  difference: ControllerRevision exists
  upstream: 'true'
  ours: 'false'

- reason: In 1.36, the scheduler leaves a victim alone that is being deleted already
  example: scheduling-24551285
  story: scheduling
  steps: .*(-slow"|hold each Pod|\nfail ).*
  difference: Pod\.status\.conditions\.DisruptionTarget\.reason
  upstream: PreemptionByScheduler
  ours: DeletionByTaintManager|null
  also:
  - [Pod\.status\.conditions\.DisruptionTarget\.message, 'default-scheduler: preempting .*', 'Taint manager: .*|null']
  - [Pod\.status\.conditions\.DisruptionTarget\.observedGeneration, 'true', 'false|null']
  - [Pod\.status\.conditions\.DisruptionTarget\.lastTransitionTime, \*, 'null']
  - [Pod\.status\.conditions\.DisruptionTarget\.status, 'True', 'null']
  - [Pod\.status\.conditions\.DisruptionTarget\.type, DisruptionTarget, 'null']

- reason: In 1.37, a device's taint leaves a pod alone that is being deleted already
  example: sharing-172790239
  story: sharing
  steps: '.*\nfail .*\nPATCH \S+/resourceslices/[^\n]*"NoExecute".*'
  # After a restart, upstream's other taint manager writes its reason back, with the generation of the terminating pod.
  difference: Pod\.status\.conditions\.DisruptionTarget\.(reason|observedGeneration)
  upstream: DeletionByDeviceTaintManager|true
  ours: DeletionByTaintManager|false
  also:
  - [Pod\.status\.conditions\.DisruptionTarget\.message, 'Device Taint manager: .*', 'Taint manager: .*']
  events: [Pod Normal DeviceTaintManagerEviction]

- reason: In 1.37, a pod's generated ResourceClaim does not block the pod's foreground deletion
  example: devices-1
  story: devices|sharing
  steps: .*\nPOST \S+/pods [^\n]*"resourceClaimTemplateName".*
  difference: ResourceClaim\.metadata\.ownerReferences
  upstream: '\["\.apiVersion=v1 \.blockOwnerDeletion=True \.controller=True \.kind=Pod \.name=p\d+ \.uid=\*"\]'
  ours: '\["\.apiVersion=v1 \.controller=True \.kind=Pod \.name=p\d+ \.uid=\*"\]'

# The service proxy. Listed in docs/concepts/network.md.

- reason: Node ports work on 127.0.0.1 in nftables mode too
  example: nftables-2
  story: nftables
  steps: .*\nsend \w+/IPv4 from node-1 to the node port at loopback [^\n]*
  difference: outcomes
  upstream: '\["refused"\]'
  ours: '\[("(\w+ sees node-1|an endpoint)",? ?)+\]'

- reason: A node port on 127.0.0.1 is refused if an endpoint is behind an interface of the host
  example: iptables-5
  story: iptables
  steps: .*\nsend \w+/IPv4 from node-1 to the node port at loopback [^\n]*'host endpoint'[^\n]*
  difference: outcomes
  upstream: '\[("(\w+ sees node-1|an endpoint)",? ?)+\]'
  ours: '\["refused"\]'

- reason: Host ports and node ports on ::1 are refused, where upstream's clients hang
  example: nftables-2
  story: nftables|iptables
  steps: .*\nsend \w+/IPv6 from node-. to the (host|node) port at loopback [^\n]*
  difference: outcomes
  upstream: '\["timeout"\]'
  ours: '\["refused"\]'

- reason: A program of the host keeps the number of a node port at the address on which it listens
  example: iptables-1
  story: nftables|iptables
  steps: .*\nlisten on the node port .*\nsend TCP/IPv. from \S+ to the node port at \S+ of spread \['listener'\]
  difference: outcomes
  upstream: '\[("\w+ sees node-1",? ?)+\]'
  ours: '\["listener"\]'

- reason: Only the node that has an address in externalIPs translates it, so the endpoint sees a node as the client
  example: nftables-1
  story: nftables|iptables
  steps: .*\nsend \S+ from c to the external IP at node-1 of \S+ \[[^\n]*'Local'[^\n]*
  difference: outcomes
  upstream: '\[("\w+ sees (c|node-2)",? ?)+\]'
  ours: '\[("\w+ sees node-[12]",? ?)+\]'

- reason: Invalid TCP segments are dropped in nftables mode too
  example: nftables-2
  story: nftables
  steps: .*\nsend a segment beyond the window\ngo on with TCP/IPv4 from a to the ClusterIP of spread \[\]
  difference: flow
  upstream: ECONNRESET
  ours: goes on

- reason: In iptables mode, a ClusterIP without a Service is refused, and is not sent to the default route
  example: iptables-1
  story: iptables
  steps: .*\ndelete service-.*\nsend \S+ from \S+ to the ClusterIP of \S+ \['deleted'[^\n]*
  difference: outcomes
  upstream: '\["timeout"\]'
  ours: '\["refused"\]'

- reason: In iptables mode, an external address without endpoints refuses the node itself too
  example: iptables-1
  story: iptables
  steps: .*\nsend \S+ from node-1 to the (external IP|load balancer) of \S+ \[('Local', )?('host endpoint', )?'no endpoints'\]
  difference: outcomes
  upstream: '\["timeout"\]'
  ours: '\["refused"\]'

- reason: UDP flows end when their Service loses its last endpoint. Those to its addresses do so in later releases too
  example: nftables-2
  story: nftables|iptables
  steps: .*the endpoints [^\n]*\ngo on with UDP/IPv. from [^\n]*, now without endpoints
  difference: flow
  upstream: goes on
  ours: refused

- reason: UDP flows to a ClusterIP end with its Service
  example: nftables-2
  story: nftables|iptables
  steps: .*\ndelete service-\d\ngo on with UDP/IPv. from \S+ to the ClusterIP of [^\n]*, deleted
  difference: flow
  upstream: goes on
  ours: timeout|refused

- reason: UDP flows to a host port end with its pod, where portmap keeps sending them to the pod's address
  example: nftables-2
  story: nftables|iptables
  steps: .*\nreplace the pod [^\n]*\ngo on with UDP/IPv. from \S+ to the host port [^\n]*, whose pod is gone
  difference: flow
  upstream: timeout
  ours: refused|moves

# Listed in docs/concepts/controllers.md.

- reason: A terminating pod keeps the reason of its DisruptionTarget when its node gets a NoExecute taint
  example: scheduling-808351344
  story: scheduling|deployment|statefulset|daemonset|job
  steps: '.*(\nfail |\nPATCH \S+/nodes/[^\n]*"NoExecute").*'
  difference: Pod\.status\.conditions\.DisruptionTarget\.reason
  upstream: DeletionByTaintManager
  ours: PreemptionByScheduler|EvictionByEvictionAPI
  also:
  - [Pod\.status\.conditions\.DisruptionTarget\.message, 'Taint manager: .*', '(default-scheduler|Eviction API): .*']
  # Pods with generated names are paired by their fields, so this pod may be compared with another one.
  - [Pod\.status\.conditions\.DisruptionTarget\.observedGeneration, 'true|false', 'false|null']
  events: [Pod Normal TaintManagerEviction]

- reason: A stopped pod that a finalizer holds does not protect a deleted PVC that it owns
  example: statefulset-650333751
  story: statefulset
  steps: '(?=.*"whenScaled": "Delete")(?=.*hold each Pod)(?=.*delete PersistentVolumeClaim).*'
  difference: PersistentVolumeClaim exists
  upstream: 'true'
  ours: 'false'

- reason: Upstream gives up a bound PVC whose PV has lost only the UID in `claimRef`, and Coracle binds them again
  example: volumes-387367761
  story: volumes
  steps: '.*"claimRef": \{"uid": null\}.*'
  difference: PersistentVolumeClaim\.status\.phase
  upstream: Lost
  ours: Bound
  also:
  - [PersistentVolume\.spec\.claimRef\.uid, 'null', \*]
  - [PersistentVolume\.status\.phase, Available, Bound]
  - [PersistentVolumeClaim\.status\.accessModes, 'null', '\[("=ReadWrite\w+",? ?)+\]']
  - [PersistentVolumeClaim\.status\.capacity\.storage, 'null', \d+Gi]
  ends: Only upstream's PV is free for the next PVC

# Listed in docs/concepts/scheduler.md.

- reason: A PVC whose selected node was deleted gets another node, where upstream waits for the provisioner to give it up
  example: provisioning-620189893
  story: provisioning
  steps: '.*\nDELETE /api/v1/nodes/[^\n]*'
  difference: PersistentVolumeClaim\.metadata\.annotations\.volume\.kubernetes\.io/selected-node
  upstream: STORY\.n\d
  ours: STORY\.n\d
  also:
  # If the node is deleted while the scheduler is down, Coracle has no failed attempt to report.
  - [Pod\.status\.conditions\.PodScheduled\.reason, Unschedulable, SchedulerError|null]
  - [Pod\.status\.conditions\.PodScheduled\.(lastTransitionTime|observedGeneration|status|type), \*|true|False|PodScheduled, 'null']
  ends: The provisioner would make the volume for different nodes

# Upstream's oddities.

- reason: Upstream does not say why a pod waits whose ResourceClaim is missing or is being deleted
  example: devices-2
  story: devices|sharing
  steps: .*\nPOST \S+/pods [^\n]*"resourceClaims".*
  difference: Pod\.status\.conditions\.PodScheduled\.reason
  upstream: 'null'
  ours: Unschedulable
  also:
  - [Pod\.status\.conditions\.PodScheduled\.lastTransitionTime, 'null', \*]
  # The deletion of a pod raises its generation.
  - [Pod\.status\.conditions\.PodScheduled\.observedGeneration, 'null', true|false]
  - [Pod\.status\.conditions\.PodScheduled\.status, 'null', 'False']
  - [Pod\.status\.conditions\.PodScheduled\.type, 'null', PodScheduled]

- reason: Upstream applies a changed retention policy only to the PVCs of a StatefulSet's pods up to the first unready one
  example: statefulset-24551284
  story: statefulset
  steps: .*OrderedReady.*\nPATCH [^\n]*persistentVolumeClaimRetentionPolicy.*
  difference: PersistentVolumeClaim\.metadata\.ownerReferences
  upstream: &owner 'null|\["[^"]* \.kind=(StatefulSet|Pod) \.name=app(-\d)? \.uid=\*"\]'
  ours: *owner
  ends: The garbage collector will delete the PVC in only one cluster

- reason: Upstream creates the revision of a StatefulSet again after the garbage collector has deleted it
  example: statefulset-395105112
  story: statefulset
  steps: .*DELETE \S+/statefulsets/app \S+ "Foreground".*
  difference: ControllerRevision exists
  upstream: 'true'
  ours: 'false'
  also:
  - [StatefulSet\.status\.(current|update)Revision, 'app-v\d+-[a-z-]+', app-\*]

- reason: Upstream deletes the current revision of a StatefulSet without history while it cannot create the next one
  example: statefulset-172790242
  story: statefulset
  steps: '.*"revisionHistoryLimit": 0.*"refuse": "controllerrevisions.CREATE".*'
  difference: ControllerRevision exists
  upstream: 'false'
  ours: 'true'
  also:
  - [ControllerRevision\.revision, '1', \d+]
  ends: The clusters number their revisions differently

- reason: Upstream first tries to replace a deleted pod of a Job while the quota still counts that pod
  example: job-172790242
  story: job
  steps: '.*POST \S+/resourcequotas [^\n]*"count/pods".*\n(delete|evict) Pod app-.*'
  difference: Event Job Warning FailedCreate
  upstream: 'true'
  ours: 'false'

- reason: Upstream reports that it cancels the eviction of a pod that has been deleted meanwhile
  example: job-395105114
  story: \w+
  steps: .*\nfail .*
  difference: Event Pod Normal TaintManagerEviction Cancelling
  upstream: 'true'
  ours: 'false'

- reason: Upstream warns about a pod whose node is gone when it leaves the pod out of an EndpointSlice
  example: nodes-4
  story: nodes
  steps: .*\nDELETE \S+/nodes/.*
  difference: Event Service Warning FailedToUpdateEndpointSlices
  upstream: 'true'
  ours: 'false'

- reason: Upstream deletes a Job again that a finalizer holds, and reports that
  example: cronjob-387367766
  story: cronjob
  steps: .*hold each Job.*
  difference: Event CronJob Normal SuccessfulDelete
  upstream: 'true'
  ours: 'false'

- reason: Upstream deletes no old revisions of a DaemonSet while it cannot create a pod
  example: daemonset-24
  story: daemonset
  steps: .*(-refused|"pods.CREATE").*
  difference: ControllerRevision exists
  upstream: 'true'
  ours: 'false'

- reason: After a restart, upstream's kubelet gives a pod that had succeeded the reason DeadlineExceeded
  example: pod-9
  story: pod
  steps: .*activeDeadlineSeconds.*kubelet is down.*
  difference: reason
  upstream: DeadlineExceeded
  ours: 'null'

- reason: When a pod ends, upstream's kubelet writes back a DisruptionTarget that it has read earlier
  example: pod-17
  story: pod
  steps: .*DisruptionTarget.*\n(evict|delete|exit|patch [^\n]*activeDeadlineSeconds).*
  difference: condition DisruptionTarget
  upstream: (False|True) Tester|False
  ours: True EvictionByEvictionAPI|False

- reason: Upstream's kubelet does not update the reason of Ready when it fails a pod that was stopped while Pending
  example: pod-1347916995
  story: pod
  steps: .*\n(evict|delete).*
  difference: condition (Containers)?Ready
  upstream: False ContainersNotReady
  ours: False PodFailed

- reason: Upstream's kubelet does not say why a sidecar that has exited with 0 cannot start again
  example: pod-1347916997
  story: pod
  steps: '.*"initContainers": \[\{"name": "s\d", "image": "images.test/missing.*'
  difference: s\d state
  upstream: terminated Completed 0
  ours: waiting ErrImageNeverPull
  also:
  - [s\d lastState, 'null', terminated Completed 0]

- reason: Upstream overlooks the anti-affinity of a nominated pod if the new pod has no rules of its own
  example: scheduling-650333759
  story: scheduling
  steps: '.*"podAntiAffinity": \{"required.*\nPOST \S+/pods [^\n]*'
  difference: Pod\.status\.nominatedNodeName
  upstream: STORY\.n\d
  ours: 'null'
  ends: The new pod has taken the room in only one cluster

- reason: Upstream overlooks that anti-affinity too when the pod that has lost its nomination preempts again
  example: scheduling-172790243
  story: scheduling
  steps: '.*\nPOST \S+/pods [^\n]*"podAntiAffinity": \{"required[^\n]*'
  difference: Pod\.status\.nominatedNodeName
  upstream: STORY\.n\d
  ours: STORY\.n\d
  also:
  - [Pod\.metadata\.deletion(GracePeriodSeconds|Timestamp), 'null', \*|3600]
  - [Pod\.status\.conditions\.DisruptionTarget\.\w+, 'null', '\*|True|false|DisruptionTarget|PreemptionByScheduler|default-scheduler: preempting .*']
  ends: Only Coracle has made room on another node

- reason: Upstream counts a deleted pod as failed, and also completes its Job if that pod succeeds before its finalizer is removed
  example: job-263144439
  story: job
  steps: '.*-clean.*"refuse": "pods.UPDATE"\}+\n(delete|evict) Pod .*'
  difference: Job\.status\.conditions\.SuccessCriteriaMet\.reason
  upstream: CompletionsReached
  ours: 'null'
  also:
  - [Job\.status\.conditions\.SuccessCriteriaMet\.\w+, \*|True|SuccessCriteriaMet|Reached expected number of succeeded pods, 'null']
  - [Job\.status\.(active|ready), null|0, '1']
  - [Job\.status\.terminating, '1', '0']
  - [Pod\.metadata\.deletion(GracePeriodSeconds|Timestamp), \*|3600, 'null']
  - [Pod\.metadata\.finalizers, 'null', '\["=batch.kubernetes.io/job-tracking"\]']
  ends: Only upstream's Job has ended

# Races of upstream that it decides one way too often for a retelling to show the other.

- reason: A deleted pod of a Job that has met its goal counts as failed only if it ends before the next sync, which upstream delays by a second
  example: job-263144441
  story: job
  steps: '.*"podReplacementPolicy": "Failed".*\nexit 0 Pod .*\n(delete|evict) Pod .*'
  difference: Job\.status\.failed
  upstream: '2'
  ours: '1'

- reason: A failing Job that is deleted ends when its last pod is orphaned, unless it is gone before a sync that upstream delays by a second
  example: cronjob-136425518
  story: cronjob
  steps: '.*"backoffLimit": 0.*\nfail .*\ndelete Job app-.*'
  difference: Event CronJob Normal MissingJob
  upstream: 'true'
  ours: 'false'

- reason: Upstream keeps the reason DeploymentResumed if its write of NewReplicaSetCreated meets a conflict
  example: deployment-808351306
  story: deployment
  steps: '.*"paused": true.*"paused": false.*'
  difference: Deployment\.status\.conditions\.Progressing\.reason
  upstream: DeploymentResumed
  ours: NewReplicaSetCreated
  also:
  - [Deployment\.status\.conditions\.Progressing\.message, Deployment is resumed, Created new replica set "\S+"]
  - [Deployment\.status\.conditions\.Progressing\.status, Unknown, 'True']

- reason: Upstream ends unscheduled old pods up to 20 s later, so Recreate counts their end as progress before it creates the ReplicaSet
  example: deployment-136425521
  story: deployment
  steps: '.*"type": "Recreate".*\nhold each Pod\n.*PATCH \S+/deployments/app \{"spec": \{"template".*'
  difference: Deployment\.status\.conditions\.Progressing\.reason
  upstream: NewReplicaSetCreated
  ours: ReplicaSetUpdated
  also:
  - [Deployment\.status\.conditions\.Progressing\.message, Created new replica set "\S+", ReplicaSet "\S+" is progressing\.]

- reason: A foreground deletion does not wait for a dependent that does not block it, which may then keep its reference
  example: garbage-650333714
  story: garbage
  steps: .*"Foreground".*
  difference: ConfigMap\.metadata\.ownerReferences
  upstream: '\["[^"]*blockOwnerDeletion=False[^"]*"\]'
  ours: '\[\]|null'

- reason: Upstream creates the pods of a batch at once, so a higher index can get the rest of a quota
  example: job-808351307
  story: job
  steps: .*POST \S+/resourcequotas .*"Indexed".*
  difference: Pod exists
  upstream: 'false'
  ours: 'true'
  also:
  - [Pod exists, 'true', 'false']
  ends: The clusters run different indexes

- reason: A later write of endpoints has a trigger time only if its sync sees a newer Ready condition, which depends on timing
  example: daemonset-24
  story: deployment|statefulset|daemonset|nodes
  steps: .*\nPOST \S+/services .*\nPOST \S+/(deployments|statefulsets|daemonsets|jobs) .*
  difference: Endpoint(s|Slice)\.metadata\.annotations\.endpoints\.kubernetes\.io/last-change-trigger-time
  upstream: \*|null
  ours: null|\*

# Changed between CoreDNS 1.8.4 and 1.15.

- reason: In 1.15, a response from the cache is authoritative only if the upstream server's was
  example: dns-0
  story: dns
  steps: .*\nask for \w+ of (outside (?!name below)|reverse name of )[^\n]*
  difference: flag AA
  upstream: '\["True"\]'
  ours: '\["False"\]'

- reason: In 1.15, only a query with AD or DO gets the AD bit
  example: dns-0
  story: dns
  steps: .*\nask for \w+ of outside signed without AD and DO
  difference: flag AD
  upstream: '\["True"\]'
  ours: '\["False"\]'

- reason: In 1.15, a response from the cache keeps the AD bit for a query with AD
  example: dns-0
  story: dns
  steps: .*\nask for \w+ of outside signed with AD alone
  difference: flag AD
  upstream: '\["False"\]'
  ours: '\["True"\]'

- reason: In 1.15, a missing name gets NXDOMAIN for the type TXT too
  example: dns-0
  story: dns
  steps: .*\nask for TXT of [^\n]* \(missing\)
  difference: code
  upstream: '\["NOERROR"\]'
  ours: '\["NXDOMAIN"\]'

# Listed in docs/concepts/network.md.

- reason: A full cluster name with the node's search domain appended is denied without an upstream query
  example: dns-0
  story: dns
  steps: .*\nask for \w+ of full name below the node's search domain \(missing\)
  difference: authority
  upstream: '\["\. soa ns\.test\. [^"]*"\]'
  ours: '\["cluster\.local\. soa ns\.dns\.cluster\.local\. [^"]*"\]'
  also:
  - [flag AA, '\["False"\]', '\["True"\]']
  - [flag RA, '\["True"\]', '\["False"\]']
