"""Generates Services, EndpointSlices and host ports, and lists the probes for them."""

from collections.abc import Iterator
from dataclasses import dataclass, field

from api import Api, Object, path
from judge import Dice
from proxy_site import NODES, OUTSIDE, Pod, addresses_of, pod_cidrs_of
from proxy_traffic import Probe

FAMILIES = ("IPv4", "IPv6")
LOOPBACK = ("127.0.0.1", "::1")
CLIENTS = ("a", "c", NODES[0], "outside")
# The port of every endpoint, and the port on which a program of each node listens at all addresses.
TARGET_PORT = 8080
SSH_PORT = 22
# An endpoint at a node's own address, as a hostNetwork pod has.
HOST = "host"
ZONES = ("east", "west")
READY = {"ready": True}
TERMINATING = {"ready": False, "serving": True, "terminating": True}
UNREADY = {"ready": False, "serving": False}


@dataclass
class Service:
    """`endpoints` has the other fields of each endpoint, by the name of its pod. `stored` is the API's object."""

    name: str
    spec: Object
    endpoints: dict[str, Object]
    balancers: list[str] = field(default_factory=list)
    stored: Object = field(default_factory=dict)

    def create(self, api: Api, pods: dict[str, Pod]) -> None:
        api.create("Service", self.name, "default", spec=self.spec)
        ingress = [{"ip": address} for address in self.balancers]
        self.patch(api, {"status": {"loadBalancer": {"ingress": ingress}}}, "/status")
        self.write_slices(api, pods)

    def patch(self, api: Api, patch: Object, subresource: str = "") -> None:
        answer = api.call("PATCH", path("Service", "default", self.name) + subresource, patch)
        assert answer.code == 200, answer
        self.stored = answer.body

    def write_slices(self, api: Api, pods: dict[str, Pod]) -> None:
        ports = [{"name": it["name"], "protocol": it["protocol"], "port": TARGET_PORT} for it in self.spec["ports"]]
        for index, family in enumerate(FAMILIES):
            endpoints = [
                {"addresses": [pods[name].addresses[index]], "nodeName": pods[name].node} | more
                for name, more in self.endpoints.items()
            ]
            name = f"{self.name}-{index}"
            labels = {"kubernetes.io/service-name": self.name}
            body = {"metadata": {"name": name, "labels": labels}, "addressType": family}
            body |= {"ports": ports, "endpoints": endpoints}
            answer = api.call("PUT", path("EndpointSlice", "default", name), body)
            if answer.code == 404:
                answer = api.call("POST", path("EndpointSlice", "default"), body)
            assert answer.code in (200, 201), answer

    def delete(self, api: Api) -> None:
        api.call("DELETE", path("Service", "default", self.name))
        for index in range(len(FAMILIES)):
            api.call("DELETE", path("EndpointSlice", "default", f"{self.name}-{index}"))

    def lacks_endpoints(self) -> bool:
        return all(endpoint["conditions"] == UNREADY for endpoint in self.endpoints.values())

    def probes(self, *notes: str) -> Iterator[Probe]:
        spec = self.stored["spec"]
        is_sticky = spec["sessionAffinity"] == "ClientIP"
        traits = [*notes, *["Local"] * (spec.get("externalTrafficPolicy") == "Local")]
        traits += ["host endpoint"] * (HOST in self.endpoints)
        traits += ["no endpoints"] * self.lacks_endpoints()
        for port in spec["ports"]:
            for place, address, number in self.destinations(port):
                for client in (NODES[0],) if address in LOOPBACK else CLIENTS:
                    what = f"{port['protocol']}/{family(address)} from {client} to {place} of {self.name} {traits}"
                    yield Probe(what, client, port["protocol"], address, number, is_sticky=is_sticky)

    def destinations(self, port: Object) -> Iterator[tuple[str, str, int]]:
        spec = self.stored["spec"]
        yield from (("the ClusterIP", address, port["port"]) for address in spec["clusterIPs"])
        yield from (("the load balancer", address, port["port"]) for address in self.balancers)
        for address in spec.get("externalIPs", []):
            at_node = " at node-1" * (address in addresses_of(NODES[0]))
            yield f"the external IP{at_node}", address, port["port"]
        for place, addresses in places() if "nodePort" in port else ():
            served = [address for address in addresses if family(address) in spec["ipFamilies"]]
            yield from ((f"the node port at {place}", address, port["nodePort"]) for address in served)


def family(address: str) -> str:
    return FAMILIES[":" in address]


def places() -> list[tuple[str, tuple[str, str]]]:
    return [*((node, addresses_of(node)) for node in NODES), ("loopback", LOOPBACK)]


def plain_service(name: str, port: int, pods: str, **spec: object) -> Service:
    """A dual-stack Service with one TCP port, whose endpoints are all ready."""
    ports = [{"name": f"p{port}", "protocol": "TCP", "port": port}]
    spec |= {"ports": ports, "ipFamilyPolicy": "RequireDualStack"}
    return Service(name, spec, {pod: {"conditions": READY} for pod in pods})


def generate_service(dice: Dice, index: int) -> Service:
    """The first Service is a load balancer on the SSH port, whose address the first node has."""
    kind = "LoadBalancer" if index == 0 else dice.one("ClusterIP", "NodePort", "LoadBalancer", "LoadBalancer")
    families = dice.weighted((4, FAMILIES), (2, FAMILIES[::-1]), (1, FAMILIES[:1]), (1, FAMILIES[1:]))
    number = SSH_PORT if index == 0 else 8100 + index
    protocols = dice.one(["TCP"], ["TCP", "UDP"], ["UDP"] if index else ["TCP"])
    spec: Object = {"type": kind, "ipFamilies": list(families)}
    spec["ipFamilyPolicy"] = "RequireDualStack" if len(families) == 2 else "SingleStack"
    spec["ports"] = [{"name": protocol.lower(), "protocol": protocol, "port": number} for protocol in protocols]

    def of_families(addresses: tuple[str, ...]) -> list[str]:
        return [address for address in addresses if family(address) in families]

    unowned = (f"203.0.113.{10 + index}", f"2001:db8:1::{10 + index}")
    if external := dice.one((), unowned, addresses_of(NODES[0]) if index else ()):
        spec["externalIPs"] = of_families(external)
    service = Service(f"service-{index}", spec, generate_endpoints(dice))
    if kind == "LoadBalancer":
        spec["loadBalancerClass"] = "example.com/other"
        service.balancers = of_families((f"203.0.113.{100 + index}", f"2001:db8:1::{100 + index}"))
    spec |= {key: value for key, value in generate_policies(dice, spec).items() if value is not None}
    return service


def generate_policies(dice: Dice, spec: Object) -> Object:
    """Returns a merge patch for the fields of a Service that can change at any time."""
    policies: Object = {"internalTrafficPolicy": dice.one("Cluster", "Cluster", "Local")}
    policies["sessionAffinity"] = dice.one("None", "None", "None", "ClientIP")
    if spec["type"] != "ClusterIP" or "externalIPs" in spec:
        policies["externalTrafficPolicy"] = dice.one("Cluster", "Local")
    if spec["type"] == "LoadBalancer":
        outside = [f"{OUTSIDE[0]}/32", f"{OUTSIDE[1]}/128"]
        machines = ["198.51.100.0/24", "2001:db8::/64"]
        choices = (None, None, outside, outside[:1], machines, list(pod_cidrs_of(NODES[1])), ["0.0.0.0/0", outside[1]])
        policies["loadBalancerSourceRanges"] = dice.choice(choices)
    return policies


def generate_endpoints(dice: Dice) -> dict[str, Object]:
    names = dice.sample("abcd", dice.one(0, 1, 1, 2, 2, 3)) + [HOST] * (dice.random() < 0.15)
    has_hints = dice.random() < 0.25
    endpoints = {name: {"conditions": dice.weighted((6, READY), (2, TERMINATING), (1, UNREADY))} for name in names}
    for endpoint in endpoints.values() if has_hints else ():
        endpoint["hints"] = {"forZones": [{"name": dice.choice(ZONES)}]}
    return endpoints


def generate_host_ports(dice: Dice, node: str) -> list[Object]:
    mappings = []
    for port in dice.sample(range(9000, 9003), 2):
        mapping = {"hostPort": port, "containerPort": TARGET_PORT, "protocol": dice.one("tcp", "udp")}
        mappings.append(mapping | dice.some(hostIP=(None, None, LOOPBACK[0], *addresses_of(node))))
    return mappings


def host_port_probes(pod: Pod) -> Iterator[Probe]:
    targets = [(client, pod.node, address) for client in CLIENTS for address in addresses_of(pod.node)]
    for mapping in pod.host_ports:
        protocol = mapping["protocol"].upper()
        for client, place, address in targets + [(pod.node, "loopback", address) for address in LOOPBACK]:
            what = f"{protocol}/{family(address)} from {client} to the host port at {place} {mapping}"
            yield Probe(what, client, protocol, address, mapping["hostPort"])
