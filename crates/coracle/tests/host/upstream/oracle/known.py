"""The differences from kube-apiserver 1.34 that Coracle keeps, each with its reason."""

import re

EMPTY = r" = (\{\}|\[\])$"
MAPS = r"(matchLabels|limits|requests|labels|annotations|min|max|default|defaultRequest|max\w+Ratio|\w+Topology)"

# Each pattern is searched in `KIND VERB[/SUBRESOURCE] ASPECT WHERE | UPSTREAM'S | OURS <- CHANGE`.
KNOWN = {
    # Upstream's oddities.
    "Upstream gives ownership of any field through `resize` and `ephemeralcontainers`, though it ignores the values": (
        r"/(resize|ephemeralcontainers) (owners|conflicts|we accept 409)"
    ),
    "Upstream rearranges the owners of the replicas on `scale`": r"/scale owners ",
    "Upstream cannot apply to the `scale` of a custom resource": r"^Widget apply/scale \D*(409|500)/",
    "Upstream wraps 2^31 around in patches": r"^\S+ (merge|strategic|apply).*2147483648",
    "Upstream forgets all owners, and cannot apply, if an item of a list lacks its key": (
        r" untracked |we accept 500/.*failed to create (manager|typed live).*omits all key fields"
    ),
    "Upstream counts an empty map, or a fraction of a second, as a change of the atomic list around it": (
        rf" (update|merge|strategic)\S* owners .*\.({MAPS} = \{{\}}$|678901)"
    ),
    "Upstream counts another spelling of the same quantity as a change of the atomic list around it": (
        r' (update|merge|strategic)\S* owners .* <- \S*\[\]\S* = ("(1000m|1024Mi|0\.1)"|0\.5)$'
    ),
    "Upstream counts a generation for a field that it does not store": (
        r"^(ResourceSlice|EndpointSlice|NetworkPolicy apply) .*\.metadata\.generation "
        rf"| \.metadata\.generation .*{EMPTY}"
    ),
    "Upstream believes the QoS class that a new pod claims": r"^Pod (create|apply) object \.status\.qosClass",
    "Upstream stores an ExternalName's traffic policy but hides it, except in the response of `status`": (
        r"^Service (\w+/status object \.spec\.|\w+ owners .*f:)internalTrafficPolicy"
    ),
    "Upstream cannot decode a template generation that is no number": r"^DaemonSet \S+ we accept .*strconv\.ParseInt",
    "Upstream's conversions of an HPA move the owners of its status and of its own annotations": (
        r"^HorizontalPodAutoscaler \S+ owners .*(autoscaling/v1 status\.f:metadata|autoscaling\.alpha\.kubernetes\.io)"
        r"|^HorizontalPodAutoscaler \S+ owners .*f:currentMetrics.* <- (?!\.status\.currentMetrics)"
    ),
    "Upstream fills a Node's emptied `allocatable` only when it reads the Node, so the field loses its owners": (
        r"^Node \S+ owners .*f:allocatable.* <- \.status\.allocatable"
    ),
    # Upstream changed these after 1.34, without a gate.
    "1.34 forgets to drop a claim's tolerations and `distinctAttribute`": (
        r"^ResourceClaim\w* .*([tT]olerations|distinctAttribute)"
    ),
    "1.34 writes absent devices as null": r"^ResourceSlice .*(object \.spec\.devices \| null|owners .*f:devices)",
    "1.34 lets `status` own the metadata of a custom resource or a claim": (
        r"^(Widget|ResourceClaim) \w+/status .*(f:metadata|conflict.*metadata)"
    ),
    "1.34 lets `status` drop the names of a pod's claims": r"^Pod \w+/status object \.status\.resourceClaimStatuses",
    "1.34 lets a resize add any resource to a container that has none": (
        r"^Pod \w+/resize we reject 200/422 .*only cpu and memory .* <- .*(example|hugepages|storage)"
    ),
    # Deliberate.
    "Coracle has a metrics server built in": r"^discovery \S*metrics\.k8s\.io",
    "The write that creates a CRD establishes it": r"^CustomResourceDefinition create object \.status\.",
    "An invalid status does not block later updates of a Node": (
        r"^Node \w+ we accept 422/200 .* invalid: (metadata\.nodeSwapStatus|status\.)"
    ),
    "An empty list or map is accepted where upstream allows only an absent one": (
        rf" we accept .*(not be set|Forbidden: (field is immutable|updates to)|[oO]verhead|dependencies).*{EMPTY}"
    ),
    "An object that is applied to a custom resource as `{}` stays, where upstream's pruning makes it null": (
        r"^Widget apply object \.spec\.free\S* \| null \| \{\} "
    ),
    "A null that is applied to a custom resource, or left by pruning, is omitted where upstream fails": (
        r'^Widget apply\S* we accept .*Invalid value: \\"null\\"'
    ),
}


def reason_for(line: str) -> str | None:
    return next((reason for reason, pattern in KNOWN.items() if re.search(pattern, line)), None)
