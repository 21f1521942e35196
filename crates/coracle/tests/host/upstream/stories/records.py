"""Generates the objects and the outside zone of a DNS story, and the names that are worth a lookup."""

import ipaddress
import itertools
from dataclasses import dataclass, field

import dns.reversename
import outside
from api import Api, Object, path
from judge import Dice

DOMAIN = "cluster.local"
PORTS = [("http", "TCP", 80), ("dns", "UDP", 53), ("dns-tcp", "TCP", 53), ("link", "SCTP", 9)]
# The servers cache responses, so no two tellings share a name or an address.
NUMBERS = itertools.count(1)


@dataclass
class Records:
    api: Api
    dice: Dice
    steps: list[str]
    number: int = field(default_factory=lambda: next(NUMBERS))
    # Each full name with what it is. Exemptions find that text in their last step.
    names: dict[str, str] = field(default_factory=dict)
    # What clients look up through their search path.
    short_names: dict[str, str] = field(default_factory=dict)
    # The SRV names of the Services that HAProxy balances over, each with its number of endpoints.
    pools: dict[str, int] = field(default_factory=dict)
    hosts: int = 0

    @property
    def namespace(self) -> str:
        return f"ns{self.number}"

    def generate(self, is_short: bool) -> None:
        self.api.create("Namespace", self.namespace)
        self.add_client_pod()
        targets = self.add_outside_zone()
        self.add_fixed_names()

        kinds = ["ClusterIP", "headless"] + [self.dice.one("ClusterIP", "headless") for _ in range(4)]
        for index, kind in enumerate(kinds[: 4 if is_short else None]):
            targets[self.add_service(f"web{index}", kind)] = "Service"
        self.add_pool("pool", self.dice.randint(30, 80))
        self.add_pool("large", self.dice.randint(800, 900))

        targets |= {"192.0.2.7": "address", self.full("missing"): "missing Service"}
        for index, target in enumerate(self.dice.sample(list(targets), 3 if is_short else 6)):
            self.add_alias(f"alias{index}", target, targets[target])
        self.add_alias("chain", self.full("alias0"), "alias")
        self.add_alias("loop", self.full("loop"), "itself")

    def full(self, name: str) -> str:
        return f"{name}.{self.namespace}.svc.{DOMAIN}"

    def note(self, name: str, what: str) -> None:
        """Adds a name within the namespace."""
        self.names[self.full(name)] = what
        self.short_names[self.dice.one(name, f"{name}.{self.namespace}", self.full(name))] = what

    def note_address(self, address: str, what: str) -> None:
        self.names[dns.reversename.from_address(address).to_text(omit_final_dot=True)] = what
        self.short_names[address] = what

    def write(self, method: str, kind: str, name: str, body: Object | None = None) -> Object:
        self.steps.append(f"{method} {kind} {name} {str(body)[:400]}")
        if method == "POST":
            body = {**body, "metadata": {"name": name} | body.get("metadata", {})}
        answer = self.api.call(method, path(kind, self.namespace) + ("" if method == "POST" else f"/{name}"), body)
        assert answer.code in (200, 201), answer
        return answer.body

    def add_client_pod(self) -> None:
        """The clients have this pod's address, so that a server could tell their search path."""
        self.write("POST", "ServiceAccount", "default", {})
        self.write("POST", "Pod", "client", {"spec": {"nodeName": "node", "containers": [{"name": "c", "image": "i"}]}})
        self.write("PATCH", "Pod", "client/status", {"status": {"podIPs": [{"ip": "192.0.2.10"}]}})

    def add_outside_zone(self) -> dict[str, str]:
        """Returns the names that an alias may lead to."""
        zone = f"zone{self.number}.test"
        # CoreDNS 1.8.4 asks for at most 2,048 bytes over UDP.
        many = [f"198.51.100.{host}" for host in range(self.dice.randint(35, 110))]
        for label, kind, *values in [
            ("www", "A", "203.0.113.1", "203.0.113.2"),
            ("www", "AAAA", "2001:db8::1"),
            ("www", "MX", f"10 v4.{zone}.", f"20 v6.{zone}."),
            ("www", "TXT", "one", "two"),
            ("www", "HTTPS", "1 . alpn=h2"),
            ("v4", "A", "203.0.113.4"),
            ("v6", "AAAA", "2001:db8::6"),
            ("cdn", "CNAME", f"{self.dice.one('www', 'v4', 'v6')}.{zone}."),
            ("dangling", "CNAME", f"missing.{zone}."),
            ("signed", "A", "203.0.113.9"),
            ("many", "A", *many),
            ("odd", "TYPE65280", r"\# 3 c00cff"),
            ("odd", "CAA", '0 issue ";"'),
            ("odd", "NAPTR", f'1 2 "s" "SIP+D2U" "" _sip._udp.{zone}.'),
            ("_sip._udp", "SRV", f"1 2 5060 www.{zone}."),
        ]:
            outside.add(f"{label}.{zone}.", self.dice.one(0, 20, 3600), kind, *values)
            self.names[f"{label}.{zone}"] = self.short_names[f"{label}.{zone}"] = f"outside {label}"
        for label in ("missing", "broken", "refused"):
            self.names[f"{label}.{zone}"] = f"outside {label}"

        # Below the node's search domain, the name has only the other family.
        outside.add(f"v6.{zone}.corp.test.", 60, "A", "203.0.113.66")
        self.short_names[f"missing.{zone}"] = "outside missing"
        self.names[self.full(f"www.{zone}")] = "outside name below the namespace"
        self.names[f"{self.full('web0')}.corp.test"] = "full name below the node's search domain"

        address = f"198.18.{self.number // 256}.{self.number % 256}"
        outside.add(dns.reversename.from_address(address).to_text(), 60, "PTR", f"www.{zone}.")
        self.note_address(address, "reverse name of an outside address")
        # CoreDNS 1.8.4 hides that the response for a target was truncated, so `many` is no target.
        return {f"{label}.{zone}": f"outside {label}" for label in ("www", "v4", "cdn", "missing")}

    def add_fixed_names(self) -> None:
        for name, what in {
            "": "zone",
            "svc.": "parent",
            "pod.": "parent",
            f"{self.namespace}.svc.": "parent",
            f"{self.namespace}.pod.": "parent",
            "dns.": "missing",
            "ns.dns.": "name server",
            "dns-version.": "version",
            "absent.svc.": "missing",
            f"10-244-1-2.{self.namespace}.pod.": "pod",
            f"fd00--2.{self.namespace}.pod.": "pod",
            f"a.10-244-1-2.{self.namespace}.pod.": "pod",
            f"10-244-1.{self.namespace}.pod.": "missing",
            "10-244-1-2.absent.pod.": "missing",
            f"a.b.c.web0.{self.namespace}.svc.": "missing",
        }.items():
            self.names[name + DOMAIN] = what
        self.note("missing", "missing")

    def address(self, family: str) -> str:
        self.hosts += 1
        base = ipaddress.ip_address("10.128.0.0" if family == "IPv4" else "fd00:128::")
        return str(base + self.number * 2048 + self.hosts)

    def add_slice(self, service: str, name: str, family: str, ports: list[Object], endpoints: list[Object]) -> None:
        metadata = {"labels": {"kubernetes.io/service-name": service}}
        body = {"metadata": metadata, "addressType": family, "ports": ports, "endpoints": endpoints}
        self.write("POST", "EndpointSlice", name, body)

    def add_service(self, name: str, kind: str) -> str:
        chosen = self.dice.sample(PORTS, self.dice.randint(kind == "ClusterIP", 3))
        ports = [{"name": label, "protocol": protocol, "port": port} for label, protocol, port in chosen]
        if len(ports) == 1 and self.dice.one(True, False):
            ports[0]["name"] = ""
        families = self.dice.one(["IPv4"], ["IPv6"], ["IPv4", "IPv6"], ["IPv6", "IPv4"])
        spec = {"ports": ports, "ipFamilies": families, "ipFamilyPolicy": "SingleStack"}
        spec |= {"ipFamilyPolicy": "RequireDualStack"} if families[1:] else {}
        spec |= {"clusterIP": "None"} if kind == "headless" else {}
        service = self.write("POST", "Service", name, {"spec": spec})

        what = kind + " Service" + " without ports" * (not ports)
        self.note(name, what)
        for label in ("_tcp", "_http._udp", "http.tcp", *(f"_{it[0]}._{it[1].lower()}" for it in chosen)):
            self.note(f"{label}.{name}", f"port of a {what}")
        for address in service["spec"]["clusterIPs"] if kind == "ClusterIP" else []:
            self.note_address(address, "reverse name of a Service")

        targets = [port | {"port": port["port"] + 8000} for port in ports]
        for index, family in enumerate(families * self.dice.randint(1, 2)):
            endpoints = [self.endpoint(name, what, family) for _ in range(self.dice.randint(0, 3))]
            self.add_slice(name, f"{name}-{index}", family, targets, endpoints)
        self.change(name)
        return self.full(name)

    def endpoint(self, service: str, what: str, family: str) -> Object:
        address = self.address(family)
        endpoint = {"addresses": [address], "conditions": self.dice.some(ready=(None, True, True, False))}
        endpoint |= self.dice.some(hostname=(None, "db-0", "db-1"))
        for label in (endpoint.get("hostname", "db-0"), address.replace(".", "-").replace(":", "-")):
            self.note(f"{label}.{service}", f"endpoint of a {what}")
        self.note_address(address, "reverse name of an endpoint")
        return endpoint

    def change(self, name: str) -> None:
        """Makes the servers forget some of what they have just seen."""
        match self.dice.randrange(8):
            case 0:
                self.write("DELETE", "Service", name)
            case 1:
                self.write("DELETE", "EndpointSlice", f"{name}-0")
            case 2:
                self.write("PATCH", "EndpointSlice", f"{name}-0", {"endpoints": []})

    def add_pool(self, name: str, size: int) -> None:
        ports = [{"name": "http", "port": 80}]
        self.write("POST", "Service", name, {"spec": {"clusterIP": "None", "ports": ports}})
        self.add_slice(name, name, "IPv4", ports, [{"addresses": [self.address("IPv4")]} for _ in range(size)])
        self.names[self.full(name)] = self.names[self.full(f"_http._tcp.{name}")] = f"{name} Service"
        if name == "pool":
            self.short_names[name] = self.short_names[f"_http._tcp.{name}"] = "pool Service"
            self.pools[self.full(f"_http._tcp.{name}")] = size

    def add_alias(self, name: str, target: str, what: str) -> None:
        spec = {"type": "ExternalName", "externalName": target, "ports": [{"name": "http", "port": 80}]}
        self.write("POST", "Service", name, {"spec": spec})
        self.note(name, f"alias of {what}")
