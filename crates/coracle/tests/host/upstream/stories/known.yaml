# The differences from the controllers, the kubelet and kube-proxy of Kubernetes 1.34, and from CoreDNS 1.8.4, that Coracle keeps.
# Each pattern must match the whole of its part of a report:
#
#   story           The kind of story. Those of the kubelets are of the kind `pod`, and the proxies' kinds are their modes
#   steps           The steps so far, one on each line
#   difference      A field, an Event, or what else differs
#   upstream, ours  The value, in JSON unless it is a text. Of a list, only the members that the other lacks
#
# With `ends`, the other differences of the step follow from this one, and the story ends there.
# The gate tells the story that each `example` names, and fails if an entry matches nothing.

# Changed since 1.34.

- reason: From 1.36, a Job that is suspended loses its start time
  example: job-6
  difference: Job\.status\.startTime
  upstream: \*
  ours: 'null'

- reason: From 1.37, the current revision of a StatefulSet with OnDelete advances once all pods are updated
  example: statefulset-10
  steps: .*OnDelete.*
  difference: StatefulSet\.status\.(currentRevision|currentReplicas)

- reason: In 1.36, the scheduler leaves a victim alone that is being deleted already
  example: scheduling-24551285
  story: scheduling
  difference: Pod\.status\.conditions\.DisruptionTarget\.reason
  upstream: PreemptionByScheduler
  ours: DeletionByTaintManager|null
  ends: true

# The service proxy. Listed in docs/concepts/network.md.

- reason: Node ports work on 127.0.0.1 in nftables mode too
  example: nftables-2
  story: nftables
  difference: \w+/IPv4 from node-1 to the node port at loopback .*
  upstream: '\["refused"\]'
  ours: '\[("(\w+ sees node-1|an endpoint)",? ?)+\]'

- reason: A node port on 127.0.0.1 is refused if an endpoint is behind an interface of the host
  example: iptables-5
  story: iptables
  difference: \w+/IPv4 from node-1 to the node port at loopback .*'host endpoint'.*
  upstream: '\[("(\w+ sees node-1|an endpoint)",? ?)+\]'
  ours: '\["refused"\]'

- reason: Host ports and node ports on ::1 are refused, where upstream's clients hang
  example: nftables-2
  story: nftables|iptables
  difference: \w+/IPv6 from node-. to the (host|node) port at loopback .*
  upstream: '\["timeout"\]'
  ours: '\["refused"\]'

- reason: A program of the host keeps the number of a node port at the address on which it listens
  example: iptables-1
  story: nftables|iptables
  difference: TCP/IPv. from \S+ to the node port at \S+ of spread \['listener'\]
  upstream: '\[("\w+ sees node-1",? ?)+\]'
  ours: '\["listener"\]'

- reason: Only the node that has an address in externalIPs translates it, so the endpoint sees a node as the client
  example: nftables-1
  story: nftables|iptables
  difference: \S+ from c to the external IP at node-1 .*
  upstream: '\[("\w+ sees (c|node-2)",? ?)+\]'
  ours: '\[("\w+ sees node-[12]",? ?)+\]'

- reason: Invalid TCP segments are dropped in nftables mode too
  example: nftables-2
  story: nftables
  steps: .*\nsend a segment beyond the window
  difference: kept TCP/IPv4 from a to the ClusterIP of spread \[\]
  upstream: ECONNRESET
  ours: goes on

- reason: In iptables mode, a ClusterIP without a Service is refused, and is not sent to the default route
  example: iptables-1
  story: iptables
  difference: \S+ from \S+ to the ClusterIP of \S+ \['deleted'.*
  upstream: '\["timeout"\]'
  ours: '\["refused"\]'

- reason: In iptables mode, an external address without endpoints refuses the node itself too
  example: iptables-1
  story: iptables
  difference: \S+ from node-1 to the (external IP|load balancer) of \S+ \[('Local', )?('host endpoint', )?'no endpoints'\]
  upstream: '\["timeout"\]'
  ours: '\["refused"\]'

- reason: UDP flows end when their Service loses its last endpoint. Those to its addresses do so in later releases too
  example: nftables-2
  story: nftables|iptables
  difference: kept UDP/IPv. from .*, now without endpoints
  upstream: goes on
  ours: refused

- reason: UDP flows to a ClusterIP end with its Service
  example: nftables-2
  story: nftables|iptables
  difference: kept UDP/IPv. from \S+ to the ClusterIP of .*, deleted
  upstream: goes on
  ours: timeout|refused

- reason: UDP flows to a host port end with its pod, where portmap keeps sending them to the pod's address
  example: nftables-2
  story: nftables|iptables
  difference: kept UDP/IPv. from \S+ to the host port .*, whose pod is gone
  upstream: timeout
  ours: refused|moves

# Listed in docs/concepts/controllers.md.

- reason: A terminating pod keeps the reason of its DisruptionTarget when its node gets a NoExecute taint
  example: scheduling-808351344
  difference: Pod\.status\.conditions\.DisruptionTarget\.reason
  upstream: DeletionByTaintManager
  ours: PreemptionByScheduler|EvictionByEvictionAPI
  ends: true

- reason: A Parallel StatefulSet goes on with the next ordinals while a pod's name is taken
  example: statefulset-808351323
  story: statefulset
  steps: .*"Parallel".*DELETE \S+/statefulsets/app .*POST \S+/statefulsets .*
  difference: Pod exists
  upstream: 'false'
  ends: true

- reason: A stopped pod that a finalizer holds does not protect a deleted PVC that it owns
  example: statefulset-650333751
  story: statefulset
  steps: '(?=.*"whenScaled": "Delete")(?=.*hold each Pod)(?=.*delete PersistentVolumeClaim).*'
  difference: PersistentVolumeClaim exists
  upstream: 'true'

# Upstream's oddities.

- reason: Upstream applies a changed retention policy only to the PVCs of a StatefulSet's pods up to the first unready one
  example: statefulset-24551284
  story: statefulset
  steps: .*OrderedReady.*\nPATCH [^\n]*persistentVolumeClaimRetentionPolicy.*
  difference: PersistentVolumeClaim\.metadata\.ownerReferences

- reason: Upstream creates the revision of a StatefulSet again after the garbage collector has deleted it
  example: statefulset-20
  story: statefulset
  steps: .*DELETE \S+/statefulsets/app \S+ "Foreground".*
  difference: ControllerRevision exists
  upstream: 'true'

- reason: The status of that StatefulSet then names the revision, which only upstream has created
  example: statefulset-395105112
  story: statefulset
  steps: .*DELETE \S+/statefulsets/app \S+ "Foreground".*
  difference: StatefulSet\.status\.updateRevision
  ours: app-\*

- reason: Upstream reports that it cancels the eviction of a pod that has been deleted meanwhile
  example: job-395105114
  steps: .*\nfail .*
  difference: Event Pod Normal TaintManagerEviction Cancelling

- reason: Upstream deletes a Job again that a finalizer holds, and reports that
  example: cronjob-387367766
  steps: .*hold each Job.*
  difference: Event CronJob Normal SuccessfulDelete

- reason: Upstream deletes no old revisions of a DaemonSet while it cannot create a pod
  example: daemonset-24
  story: daemonset
  steps: .*(-refused|"pods.CREATE").*
  difference: ControllerRevision exists
  upstream: 'true'

- reason: After a restart, upstream's kubelet gives a pod that had succeeded the reason DeadlineExceeded
  example: pod-9
  steps: .*activeDeadlineSeconds.*kubelet is down.*
  difference: reason
  upstream: DeadlineExceeded
  ours: 'null'

- reason: When a pod ends, upstream's kubelet writes back a DisruptionTarget that it has read earlier
  example: pod-17
  steps: .*DisruptionTarget.*\n(evict|delete|exit|patch [^\n]*activeDeadlineSeconds).*
  difference: condition DisruptionTarget
  upstream: (False|True Tester).*
  ours: True EvictionByEvictionAPI|False

- reason: Upstream's kubelet does not update the reason of Ready when it fails a pod that was stopped while Pending
  example: pod-1347916995
  steps: .*\n(evict|delete).*
  difference: condition (Containers)?Ready
  upstream: False ContainersNotReady
  ours: False PodFailed

- reason: Upstream's kubelet does not say why a sidecar that has exited with 0 cannot start again
  example: pod-1347916997
  steps: '.*"initContainers": \[\{"name": "s\d", "image": "images.test/missing.*'
  difference: s\d (state|lastState)
  upstream: terminated Completed 0|null
  ours: waiting ErrImageNeverPull|terminated Completed 0

- reason: Upstream gives up a bound PVC whose PV has lost only the UID in `claimRef`, and Coracle binds them again
  example: volumes-387367761
  steps: '.*"claimRef": \{"uid": null\}.*'
  difference: PersistentVolumeClaim\.status\.phase
  upstream: Lost
  ours: Bound
  ends: true

- reason: Upstream keeps the reason DeploymentResumed if its write of NewReplicaSetCreated meets a conflict
  example: deployment-808351306
  steps: '.*"paused": false.*'
  difference: Deployment\.status\.conditions\.Progressing\.reason
  upstream: DeploymentResumed
  ours: NewReplicaSetCreated
  ends: true

- reason: Upstream leaves the status of a StatefulSet outdated while it is being deleted and its revisions are orphans
  example: statefulset-650333729
  story: statefulset
  steps: .*hold each StatefulSet.*DELETE \S+/statefulsets/app \S+ "Orphan".*
  difference: StatefulSet\.status\..*

- reason: Upstream overlooks the anti-affinity of a nominated pod if the new pod has no rules of its own
  example: scheduling-650333759
  steps: '.*"podAntiAffinity": \{"required.*\nPOST \S+/pods [^\n]*'
  difference: Pod\.status\.nominatedNodeName
  ours: 'null'
  ends: true

# Left to chance by upstream.

- reason: Upstream can place a waiting pod before one of a higher priority, which then preempts it
  example: scheduling-650333742
  steps: .*\nuncordon the nodes
  difference: Pod\.status\.nominatedNodeName
  ours: 'null'
  ends: true

- reason: Upstream looks at a Job's deleted pod after a second, and counts it as succeeded if it has exited with 0 by then
  example: job-650333718
  story: job
  steps: .*-ready-clean".*\n(delete|evict) Pod [^\n]*
  difference: Job\.status\.succeeded
  ends: true

- reason: A foreground deletion does not wait for a dependent that does not block it, which may then keep its reference
  example: garbage-650333714
  story: garbage
  steps: .*"Foreground".*
  difference: ConfigMap\.metadata\.ownerReferences
  upstream: '\["[^"]*blockOwnerDeletion=False[^"]*"\]'
  ours: '\[\]|null'

- reason: Upstream creates the pods of a batch at once, so any of their indexes may get the rest of a quota
  example: job-808351307
  story: job
  steps: .*POST \S+/resourcequotas .*"Indexed".*
  difference: Pod exists
  ends: true

- reason: An update has a trigger time only if a pod or the Service has changed since the last sync, which depends on timing
  example: deployment-1
  difference: Endpoint(s|Slice)\.metadata\.annotations\.endpoints\.kubernetes\.io/last-change-trigger-time

# Changed between CoreDNS 1.8.4 and 1.15.

- reason: In 1.15, a response from the cache is authoritative only if the upstream server's was
  example: dns-0
  story: dns
  difference: '(outside (?!name below)|reverse name of ).*: flag AA'
  upstream: '\["True"\]'

- reason: In 1.15, only a query with AD or DO gets the AD bit
  example: dns-0
  story: dns
  difference: 'outside signed \w+ without AD and DO: flag AD'
  upstream: '\["True"\]'

- reason: In 1.15, a response from the cache keeps the AD bit for a query with AD
  example: dns-0
  story: dns
  difference: 'outside signed \w+ with AD alone: flag AD'
  upstream: '\["False"\]'

- reason: In 1.15, a missing name gets NXDOMAIN for the type TXT too
  example: dns-0
  story: dns
  difference: '.* TXT: code'
  upstream: '\["NOERROR"\]'
  ours: '\["NXDOMAIN"\]'

# Listed in docs/concepts/network.md.

- reason: A full cluster name with the node's search domain appended is denied without an upstream query
  example: dns-0
  story: dns
  difference: 'full name below the node.s search domain \w+: (flag AA|flag RA|authority)'
