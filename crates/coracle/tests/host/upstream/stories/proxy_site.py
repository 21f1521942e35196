"""Builds two dual-stack nodes with pods and an outside machine from network namespaces, for upstream or for Coracle.

Both sites have the same addresses. Each pair of values is one for IPv4 and one for IPv6.
"""

import contextlib
import ctypes
import itertools
import json
import os
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field

from api import Object, wait_until
from judge import Process

NODES = ("node-1", "node-2")
OUTSIDE = ("198.51.100.1", "2001:db8::1")
# More addresses of the outside machine.
VISITORS = [(f"198.51.100.{number}", f"2001:db8::{number}") for number in range(100, 106)]
CLUSTER_CIDRS = ("10.244.0.0/16", "fd00:10:244::/48")
# The outside machine routes these to the first node.
ROUTED = (("10.96.0.0/16", "fd00:10:96::/112"), ("203.0.113.0/24", "2001:db8:1::/64"))
# The first node has these load balancers' addresses on its interface, as with kube-vip.
HELD = [(f"203.0.113.{number}", f"2001:db8:1::{number}") for number in (100, 102)]
# No refusal may be lost to the rate limit of ICMP, and no UDP flow may expire during a step.
SYSCTLS = {
    "ipv4/icmp_ratemask": "0",
    "ipv6/icmp/ratemask": "",
    "ipv6/conf/default/accept_dad": "0",
    "netfilter/nf_conntrack_udp_timeout": "900",
    "netfilter/nf_conntrack_udp_timeout_stream": "900",
}
METRICS = "--metrics-bind-address=127.0.0.1:9100"
CNI = {"cniVersion": "1.0.0", "name": "pods"}
LIBC = ctypes.CDLL(None)
OWN_NAMESPACE = os.open("/proc/self/ns/net", os.O_RDONLY)
LINK_NUMBERS = itertools.count(1)


def addresses_of(node: str) -> tuple[str, str]:
    return f"198.51.100.1{node[-1]}", f"2001:db8::1{node[-1]}"


def pod_cidrs_of(node: str) -> tuple[str, str]:
    return f"10.244.{node[-1]}.0/24", f"fd00:10:244:{node[-1]}::/64"


def in_pod_cidrs(node: str, host: int) -> tuple[str, str]:
    return f"10.244.{node[-1]}.{host}", f"fd00:10:244:{node[-1]}::{host or ''}"


@dataclass
class Pod:
    name: str
    node: str
    # In the form of CNI's capability `portMappings`.
    host_ports: list[Object] = field(default_factory=list)
    addresses: tuple[str, ...] = ()


class Machine:
    """A network namespace with its own /run and /var/lib."""

    def __init__(self) -> None:
        script = "mount -t tmpfs tmpfs /run && mount -t tmpfs tmpfs /var/lib && echo && exec cat"
        command = ["unshare", "--net", "--mount", "sh", "-c", script]
        self.holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.holder.stdout and self.holder.stdout.readline()
        self.path = f"/proc/{self.holder.pid}/ns/net"
        self.prefix = ["nsenter", f"--target={self.holder.pid}", "--net", "--mount", f"--wd={os.getcwd()}"]
        self.set_sysctls(SYSCTLS)
        self.ip("link set lo up")

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        with open(self.path) as namespace:
            assert LIBC.setns(namespace.fileno(), 0) == 0
        try:
            yield
        finally:
            assert LIBC.setns(OWN_NAMESPACE, 0) == 0

    def set_sysctls(self, values: dict[str, str]) -> None:
        with self.entered():
            for key, value in values.items():
                with open(f"/proc/sys/net/{key}", "w") as file:
                    file.write(f"{value}\n")

    def run(self, *command: str, text: str = "") -> str:
        result = subprocess.run([*self.prefix, *command], input=text, text=True, capture_output=True)
        assert result.returncode == 0, f"{command} with {text}: {result.stdout}{result.stderr}"
        return result.stdout

    def ip(self, *commands: str) -> None:
        self.run("ip", "-batch", "-", text="".join(f"{command}\n" for command in commands))

    def remove(self) -> None:
        self.holder.kill()
        self.holder.communicate()


class Site:
    """Coracle's site runs `coracle network`. Upstream's has plain routes, and masquerades as flannel does."""

    def __init__(self, is_upstream: bool, mode: str) -> None:
        self.is_upstream = is_upstream
        self.machines = {name: Machine() for name in ("outside", *NODES)}
        self.processes: list[Process] = []
        self.attachments: dict[str, Object] = {}

        outside = self.machines["outside"]
        own = [f"address add {it} dev eth0" for pair in (OUTSIDE, *VISITORS) for it in with_subnet(pair)]
        routes = [route for pair in ROUTED for route in routes_via(pair, addresses_of(NODES[0]))]
        outside.ip("link add eth0 up type bridge mcast_snooping 0", *own, *routes)
        # The visitors' addresses are only for sockets that ask for them.
        outside.ip(*(f"address change {ipv6}/64 dev eth0 preferred_lft 0" for _, ipv6 in VISITORS))
        for node in NODES:
            self.connect(node)
            self.start(node, mode)
        self.machines[NODES[0]].ip(*(f"address add {it} dev eth0 preferred_lft 0" for pair in HELD for it in pair))

    def connect(self, node: str) -> None:
        machine = self.machines[node]
        peer = f"type veth peer name eth0 netns {machine.holder.pid}"
        self.machines["outside"].ip(f"link add {node} up master eth0 {peer}")
        own = [f"address add {it} dev eth0" for it in with_subnet(addresses_of(node))]
        machine.ip("link set eth0 up", *own, *routes_via(("0.0.0.0/0", "::/0"), OUTSIDE))

        number = next(LINK_NUMBERS)
        near, far = (f"198.18.{number}.{host}" for host in (1, 2))
        to_api = f"link add api{number} up type veth peer name api netns {machine.holder.pid}\n"
        to_api += f"address add {near}/24 dev api{number}\n"
        subprocess.run(["ip", "-batch", "-"], input=to_api, text=True, check=True)
        machine.ip("link set api up", f"address add {far}/24 dev api", f"route add {os.environ['ADDRESS']} via {near}")

        if self.is_upstream:
            other = NODES[1 - NODES.index(node)]
            machine.set_sysctls({"ipv4/ip_forward": "1", "ipv6/conf/all/forwarding": "1"})
            machine.ip(*routes_via(pod_cidrs_of(other), addresses_of(other)))
            for program, cidr in zip(("iptables", "ip6tables"), CLUSTER_CIDRS, strict=True):
                machine.run(program, *f"-t nat -A POSTROUTING -s {cidr} ! -d {cidr} -j MASQUERADE".split())

    def start(self, node: str, mode: str) -> None:
        prefix = self.machines[node].prefix
        client = ["--kubeconfig=nodes.conf", f"--hostname-override={node}"]
        flags = [*client, f"--proxy-mode={mode}", f"--cluster-cidr={','.join(CLUSTER_CIDRS)}"]
        flags.append("--conntrack-max-per-core=0")
        if self.is_upstream:
            flags += ["--nodeport-addresses=0.0.0.0/0,::/0", "--iptables-min-sync-period=100ms"]
            self.processes.append(Process(f"kube-proxy-{node}", *prefix, "kube-proxy", *flags))
        else:
            coracle = os.environ["CORACLE"]
            self.processes.append(Process(f"proxy-{node}", *prefix, coracle, "proxy", *flags))
            self.processes.append(Process(f"network-{node}", *prefix, coracle, "network", *client, METRICS))

    def wait_for_network(self) -> None:
        for node in () if self.is_upstream else NODES:
            command = [*self.machines[node].prefix, "busybox", "wget", "-qO/dev/null", "127.0.0.1:9100/readyz"]
            wait_until(f"{node} is ready", lambda it=command: subprocess.run(it, capture_output=True).returncode == 0)

    def add_pod(self, pod: Pod) -> None:
        """Coracle's site chooses the addresses, so it comes first."""
        machine = self.machines[pod.name] = Machine()
        config = CNI | {"runtimeConfig": {"portMappings": pod.host_ports}}
        if not self.is_upstream:
            self.attachments[pod.name] = config | {"type": "coracle", "socket": "/run/coracle/network.sock"}
            result = json.loads(self.call_plugin("ADD", pod))
            pod.addresses = tuple(it["address"].partition("/")[0] for it in result["ips"])
            return

        gateways = in_pod_cidrs(pod.node, 1)
        self.machines[pod.node].ip(
            f"link add to-{pod.name} up type veth peer name eth0 netns {machine.holder.pid}",
            *(f"address add {it} dev to-{pod.name} noprefixroute" for it in gateways),
            *(f"route add {it} dev to-{pod.name}" for it in pod.addresses),
        )
        machine.ip("link set eth0 up", *(f"address add {it} dev eth0" for it in pod.addresses))
        machine.ip(*(f"route add {it} dev eth0" for it in gateways), *routes_via(("0.0.0.0/0", "::/0"), gateways))
        ips = [{"address": f"{it}/{bits}", "interface": 0} for it, bits in zip(pod.addresses, (32, 128), strict=True)]
        attached = {"cniVersion": "1.0.0", "interfaces": [{"name": "eth0", "sandbox": machine.path}], "ips": ips}
        self.attachments[pod.name] = config | {"type": "portmap", "prevResult": attached}
        self.call_plugin("ADD", pod)

    def remove_pod(self, pod: Pod) -> None:
        self.call_plugin("DEL", pod)
        if self.is_upstream:
            self.machines[pod.node].ip(f"link delete to-{pod.name}")
        self.machines.pop(pod.name).remove()

    def call_plugin(self, command: str, pod: Pod) -> str:
        plugins = f"{os.environ['PROGRAMS']}/debian/usr/lib/cni"
        variables = [f"CNI_COMMAND={command}", f"CNI_CONTAINERID={pod.name}", "CNI_IFNAME=eth0", f"CNI_PATH={plugins}"]
        variables.append(f"CNI_NETNS={self.machines[pod.name].path}")
        program = f"{plugins}/portmap" if self.is_upstream else os.environ["CORACLE"]
        return self.machines[pod.node].run("env", *variables, program, text=json.dumps(self.attachments[pod.name]))

    def remove(self) -> None:
        for process in self.processes:
            process.kill()
        for machine in self.machines.values():
            machine.remove()


def with_subnet(addresses: tuple[str, str]) -> tuple[str, str]:
    return f"{addresses[0]}/24", f"{addresses[1]}/64"


def routes_via(networks: tuple[str, str], gateways: tuple[str, str]) -> list[str]:
    return [f"route add {network} via {gateway}" for network, gateway in zip(networks, gateways, strict=True)]
