"""Judges Coracle's proxy by kube-proxy in the same mode: two sites follow the same objects, and must answer alike.

After each step, every probe must have the same set of outcomes: the endpoints that answer, with the machine that each
takes for the client. The flows from before the step must have the same fate, and the clients of session affinity must
stay with their pods. Steps change and delete Services, slices and pods, and kill the proxies.
"""

import itertools
import json
import time
from collections import defaultdict
from collections.abc import Callable

import proxy_objects as objects
from api import Api, path, wait_until
from judge import Dice, judge
from proxy_objects import HOST, LOOPBACK, SSH_PORT, TARGET_PORT, ZONES, Service
from proxy_site import HELD, NODES, OUTSIDE, VISITORS, Pod, Site, addresses_of, in_pod_cidrs, pod_cidrs_of
from proxy_traffic import Call, Probe, Traffic
from verdict import Difference, Telling

KINDS = ["nftables", "iptables"]
SERVICES = 4
# The pods `a` and `c` are also clients, and stay. The others are replaced.
HOMES = {"a": NODES[0], "b": NODES[0], "c": NODES[1], "d": NODES[1]}
# A probe is repeated while its outcomes differ, because the sites choose endpoints at random.
TRIES = (2, 6, 16, 40)
# Coracle leaves a port to a program of the host for 5 s after that has ended.
PATIENCE_SECONDS = 20
# On a busy machine, one round of probes can take all that time.
ROUNDS_MIN = 3


class Cluster:
    """Coracle's site and upstream's, in this order."""

    def __init__(self, api: Api, mode: str) -> None:
        self.api = api
        self.mode = mode
        self.traffic = Traffic()
        self.sites = [Site(is_upstream, mode) for is_upstream in (False, True)]
        self.pods = {HOST: Pod(HOST, NODES[1], addresses=addresses_of(NODES[1]))}
        self.owners = dict.fromkeys(OUTSIDE, "outside") | dict.fromkeys(itertools.chain(*HELD), NODES[0])
        for node in NODES:
            self.owners |= dict.fromkeys([*addresses_of(node), *in_pod_cidrs(node, 0), *in_pod_cidrs(node, 1)], node)
        self.serials = itertools.count()

        for site in self.sites:
            site.wait_for_network()
            for node in NODES:
                self.traffic.serve("sshd", site.machines[node], "TCP", "::", SSH_PORT)
            for protocol, address in itertools.product(("TCP", "UDP"), self.pods[HOST].addresses):
                self.traffic.serve(HOST, site.machines[NODES[1]], protocol, address, TARGET_PORT)
        for name in "ac":
            self.add_pod(name, Pod(name, HOMES[name]))
        # An external IP makes Coracle look for listeners at each change.
        self.pulse = objects.plain_service("pulse", 1000, "a", externalIPs=["203.0.113.1"])
        self.pulse.create(api, self.pods)

    def add_pod(self, role: str, pod: Pod) -> None:
        for site in self.sites:
            site.add_pod(pod)
            for protocol in ("TCP", "UDP"):
                self.traffic.serve(pod.name, site.machines[pod.name], protocol, "::", TARGET_PORT)
        self.pods[role] = pod
        self.owners |= dict.fromkeys(pod.addresses, role)

    def remove_pod(self, role: str) -> None:
        pod = self.pods.pop(role)
        self.traffic.stop(pod.name)
        for site in self.sites:
            site.remove_pod(pod)

    def call(self, probes: list[Probe]) -> list[list[Call]]:
        """Returns the answered or failed calls of each site, in the order of the probes."""
        calls = []
        for site in self.sites:
            groups = itertools.groupby(probes, lambda probe: probe.client)
            calls.append([it for name, group in groups for it in self.traffic.dial(site.machines[name], list(group))])
        self.traffic.exchange(calls[0] + calls[1])
        return calls

    def outcomes(self, probes: list[Probe]) -> list[list[str]]:
        calls = self.call(probes)
        close(calls)
        return [[call.outcome for call in of_site] for of_site in calls]

    def wait_for_proxies(self) -> None:
        """A proxy that serves the new port of `pulse` has seen all earlier changes of Services and slices."""
        port = 1001 + next(self.serials)
        self.pulse.spec["ports"] = [{"name": f"p{port}", "protocol": "TCP", "port": port}]
        self.pulse.patch(self.api, {"spec": {"ports": self.pulse.spec["ports"]}})
        self.pulse.write_slices(self.api, self.pods)
        probes = [Probe("", node, "TCP", it, port) for node in NODES for it in self.pulse.stored["spec"]["clusterIPs"]]
        wait_until("all proxies follow", lambda: all(" " in it for it in itertools.chain(*self.outcomes(probes))))

    def remove(self) -> None:
        self.pulse.delete(self.api)
        for name in list(self.traffic.sockets):
            self.traffic.stop(name)
        for site in self.sites:
            site.remove()


class Story:
    def __init__(self, telling: Telling, cluster: Cluster) -> None:
        self.telling = telling
        self.cluster = cluster
        self.api = cluster.api
        self.dice = Dice(telling.seed)
        self.services = [objects.generate_service(self.dice, index) for index in range(SERVICES)]
        self.deleted: list[Service] = []
        self.sticky = objects.plain_service("sticky", 80, "abcd", sessionAffinity="ClientIP")
        self.spread = objects.plain_service("spread", 80, "bd", type="NodePort")
        # The address at which a program of the first node listens on the node port of `spread`.
        self.listener: str | None = None
        self.kept: list[tuple[Probe, list[Call]]] = []

    def tell(self) -> None:
        steps = [self.restart, self.listen, self.send_stray_segments, self.replace_pod, self.delete_service]
        more = [self.change_policies, self.change_endpoints, self.change_endpoints, self.change_zone, *steps]
        steps += self.dice.choices(more, k=1 if self.telling.is_short else 8)
        self.dice.shuffle(steps)

        self.create()
        if self.telling.is_sabotaged:
            self.compare_with_sabotage()
        else:
            self.compare()
            for step in steps:
                self.take(step)
        self.telling.is_complete = True

        self.cluster.traffic.stop("listener")
        for service in self.all_services():
            service.delete(self.api)
        for role in "bd":
            self.cluster.remove_pod(role)

    def all_services(self) -> list[Service]:
        return [*self.services, self.sticky, self.spread]

    def create(self) -> None:
        self.set_zones()
        for role in "bd":
            self.add_pod(role)
        for service in self.all_services():
            service.create(self.api, self.cluster.pods)
        self.telling.steps.append(f"create {json.dumps([[it.spec, it.endpoints] for it in self.services])}")
        self.cluster.wait_for_proxies()

    def take(self, step: Callable[[], str]) -> None:
        probes = self.probes()
        self.kept = [(probe, calls) for probe, *calls in zip(probes, *self.cluster.call(probes), strict=True)]
        servers = [[call.server for call in calls] for _, calls in self.kept]
        visits = self.visit()

        self.telling.steps.append(step())
        self.cluster.wait_for_proxies()
        self.compare()
        self.compare_kept(servers)
        self.compare_visits(visits)
        close([calls for _, calls in self.kept])

    def restart(self) -> str:
        processes = [process for site in self.cluster.sites for process in site.processes]
        for process in processes:
            process.kill()
        change = self.change_endpoints()
        for process in processes:
            process.start()
        self.cluster.sites[0].wait_for_network()
        return f"kill the proxies, {change}, and start them"

    def listen(self) -> str:
        self.cluster.traffic.stop("listener")
        self.listener = self.dice.choice([it for it in (LOOPBACK[0], *addresses_of(NODES[0])) if it != self.listener])
        port = self.spread.stored["spec"]["ports"][0]["nodePort"]
        for site in self.cluster.sites:
            self.cluster.traffic.serve("listener", site.machines[NODES[0]], "TCP", self.listener, port)
        return f"listen on the node port of spread at {self.listener}"

    def send_stray_segments(self) -> str:
        calls = next(calls for probe, calls in self.kept if "TCP/IPv4 from a to the ClusterIP of spread" in probe.what)
        for site, call in zip(self.cluster.sites, calls, strict=True):
            self.cluster.traffic.send_stray_segment(call, site.machines[call.server])
        return "send a segment beyond the window"

    def replace_pod(self) -> str:
        role = self.dice.choice("bd")
        self.cluster.remove_pod(role)
        self.add_pod(role)
        for service in self.all_services():
            service.write_slices(self.api, self.cluster.pods)
        return f"replace the pod {role}, with the host ports {json.dumps(self.cluster.pods[role].host_ports)}"

    def add_pod(self, role: str) -> None:
        host_ports = objects.generate_host_ports(self.dice, HOMES[role])
        self.cluster.add_pod(role, Pod(f"{role}-{next(self.cluster.serials)}", HOMES[role], host_ports))

    def delete_service(self) -> str:
        if len(self.services) == 1:
            return self.change_policies()
        service = self.services.pop(self.dice.randrange(len(self.services)))
        # A proxy that saw the slices go first would end the UDP flows for that reason.
        self.api.call("DELETE", path("Service", "default", service.name))
        self.cluster.wait_for_proxies()
        service.delete(self.api)
        self.deleted = [service]
        return f"delete {service.name}"

    def change_policies(self) -> str:
        service = self.dice.choice(self.services)
        policies = objects.generate_policies(self.dice, service.spec)
        service.patch(self.api, {"spec": policies})
        return f"patch {service.name} with {json.dumps(policies)}"

    def change_endpoints(self) -> str:
        service = self.dice.choice(self.services)
        service.endpoints = objects.generate_endpoints(self.dice)
        service.write_slices(self.api, self.cluster.pods)
        return f"give {service.name} the endpoints {json.dumps(service.endpoints)}"

    def change_zone(self) -> str:
        return f"put the nodes into the zones {self.set_zones()}"

    def set_zones(self) -> list[str]:
        zones = self.dice.choices(ZONES, k=len(NODES))
        for node, zone in zip(NODES, zones, strict=True):
            patch = {"metadata": {"labels": {"topology.kubernetes.io/zone": zone}}}
            assert self.api.call("PATCH", path("Node", name=node), patch).code == 200
        return zones

    def probes(self) -> list[Probe]:
        probes = [probe for service in [*self.services, self.sticky] for probe in service.probes()]
        probes += [probe for service in self.deleted for probe in service.probes("deleted")]
        probes += [probe for probe in self.spread.probes() if probe.address != self.listener]
        probes += [probe for probe in self.spread.probes("listener") if probe.address == self.listener]
        probes += [probe for role in "bd" for probe in objects.host_port_probes(self.cluster.pods[role])]
        return sorted(probes, key=lambda probe: probe.client)

    def compare(self) -> None:
        end = time.monotonic() + PATIENCE_SECONDS
        probes = self.probes()
        rounds = itertools.count(1)
        while probes:
            is_patient = next(rounds) < ROUNDS_MIN or time.monotonic() < end
            differences = self.differences(probes)
            probes = [probe for probe, it in differences.items() if is_patient and self.telling.is_new(it)]
            self.telling.note(*(differences[probe] for probe in differences.keys() - probes))

    def differences(self, probes: list[Probe]) -> dict[Probe, Difference]:
        seen: dict[Probe, tuple[set[str], set[str]]] = defaultdict(lambda: (set(), set()))
        for tries in TRIES:
            repeated = [probe for probe in probes for _ in range(tries)]
            for start in range(0, len(repeated), 2000):
                batch = repeated[start : start + 2000]
                for side, outcomes in enumerate(self.cluster.outcomes(batch)):
                    for probe, outcome in zip(batch, outcomes, strict=True):
                        seen[probe][side].add(self.describe(probe, outcome))
            probes = [probe for probe in probes if seen[probe][0] != seen[probe][1]]
        return {
            probe: Difference("outcomes", sorted(seen[probe][1]), sorted(seen[probe][0]), probe=f"send {probe.what}")
            for probe in probes
        }

    def describe(self, probe: Probe, outcome: str) -> str:
        server, _, peer = outcome.partition(" ")
        if not peer:
            return outcome
        if server in ("sshd", "listener"):
            return server
        return "an endpoint" if probe.is_sticky else f"{server.partition('-')[0]} sees {self.cluster.owners[peer]}"

    def compare_kept(self, servers: list[list[str | None]]) -> None:
        """A TCP connection lasts as long as its pod. UDP flows can be compared only if they have the same endpoint."""
        live = {pod.name for pod in self.cluster.pods.values()}
        kept = []
        for (probe, calls), before in zip(self.kept, servers, strict=True):
            if all(before) and (set(before) <= live if probe.protocol == "TCP" else before[0] == before[1]):
                kept.append((probe, calls, before))
        self.cluster.traffic.exchange([call for _, calls, _ in kept for call in calls])

        for probe, calls, before in kept:
            ours, upstream = (fate(call, server) for call, server in zip(calls, before, strict=True))
            is_deleted = any(f" of {it.name} " in probe.what for it in self.deleted)
            is_emptied = any(f" of {it.name} " in probe.what and it.lacks_endpoints() for it in self.services)
            notes = ", deleted" * is_deleted + ", now without endpoints" * is_emptied
            notes += ", whose pod is gone" * (before[0] not in live)
            self.compare_once(Difference("flow", upstream, ours, probe=f"go on with {probe.what}{notes}"))

    def compare_once(self, values: Difference) -> None:
        """Compares what cannot be probed again, so that only a retelling can show that upstream leaves it to chance."""
        self.telling.answer({values.key(): values.upstream})
        if values.upstream != values.ours:
            self.telling.note(values)

    def visit(self) -> list[list[str]]:
        """Returns the pod of each client of session affinity, for each site."""
        addresses = self.sticky.stored["spec"]["clusterIPs"]
        pairs = [pair for visitor in VISITORS for pair in zip(addresses, visitor, strict=True)]
        outcomes = self.cluster.outcomes([Probe("", "outside", "TCP", to, 80, source) for to, source in pairs])
        return [[outcome.partition(" ")[0] for outcome in of_site] for of_site in outcomes]

    def compare_visits(self, before: list[list[str]]) -> None:
        live = {pod.name for pod in self.cluster.pods.values()}
        ours, upstream = (
            any(old in live and new != old for old, new in zip(olds, news, strict=True))
            for olds, news in zip(before, self.visit(), strict=True)
        )
        self.compare_once(Difference("clients of session affinity have moved", upstream, ours))

    def compare_with_sabotage(self) -> None:
        """As if one of Coracle's nodes had no rule for a ClusterIP."""
        node = self.cluster.sites[0].machines[NODES[1]]
        rule = f"ip daddr {self.sticky.stored['spec']['clusterIP']} drop"
        node.run("nft", f"table ip sabotage {{ chain c {{ type filter hook prerouting priority -200; {rule}; }}; }}")
        self.telling.note(*self.differences(list(self.sticky.probes())).values())
        node.run("nft", "delete table ip sabotage")


def fate(call: Call, server: str | None) -> str:
    if not call.server:
        return call.outcome
    return "goes on" if call.server == server else "moves"


def close(calls: list[list[Call]]) -> None:
    for call in itertools.chain(*calls):
        call.socket.close()


def register_nodes(api: Api) -> None:
    wait_until("`default` exists", lambda: api.call("GET", path("Namespace", name="default")).code == 200)
    for node in NODES:
        addresses = [{"type": "InternalIP", "address": address} for address in addresses_of(node)]
        status = {"addresses": addresses, "conditions": [{"type": "Ready", "status": "True"}]}
        api.create("Node", node, spec={"podCIDRs": list(pod_cidrs_of(node))}, status=status)


def tell_batch(api: Api, tellings: list[Telling]) -> None:
    """The stories of a mode follow each other on the same sites."""
    for mode in KINDS:
        if of_mode := [telling for telling in tellings if telling.kind == mode]:
            cluster = Cluster(api, mode)
            for telling in of_mode:
                Story(telling, cluster).tell()
            cluster.remove()


if __name__ == "__main__":
    server = Api(6443)
    register_nodes(server)
    judge(KINDS, lambda tellings: tell_batch(server, tellings), at_once=20, copies=(1, 2))
