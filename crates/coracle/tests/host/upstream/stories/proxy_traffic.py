"""Runs the servers and the clients of both sites in one thread.

A server answers each byte with its name and the client's address. The kernel delivers a packet between namespaces
before the sender's call returns, so a short silence means that it was dropped, however busy the machine is.
"""

import contextlib
import errno
import itertools
import selectors
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass

from proxy_site import Machine

SILENCE_SECONDS = 0.25
TYPES = {"TCP": socket.SOCK_STREAM, "UDP": socket.SOCK_DGRAM}
# A port is reused as late as possible, so that a probe meets no conntrack entry of an earlier one.
SOURCE_PORTS = itertools.cycle(range(33000, 61000))


@dataclass(frozen=True)
class Probe:
    """`what` names it in the same way in every telling of a story."""

    what: str
    client: str
    protocol: str
    address: str
    port: int
    source: str = ""
    # With session affinity, the sites choose different endpoints for good.
    is_sticky: bool = False


@dataclass
class Call:
    """A client's socket. The outcome is `SERVER ADDRESS`, `refused`, `timeout` or the name of another error."""

    socket: socket.socket
    outcome: str = ""

    @property
    def server(self) -> str | None:
        return self.outcome.partition(" ")[0] if " " in self.outcome else None


class Traffic:
    def __init__(self) -> None:
        self.selector = selectors.DefaultSelector()
        self.sockets: dict[str, set[socket.socket]] = {}
        self.waiting = 0

    def serve(self, name: str, machine: Machine, protocol: str, address: str, port: int) -> None:
        with machine.entered():
            server = socket.socket(family_of(address), TYPES[protocol])
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind((address, port))
        if protocol == "TCP":
            server.listen(4096)
        self.add(name, server, self.accept if protocol == "TCP" else self.answer_datagram)

    def stop(self, name: str) -> None:
        for server in list(self.sockets.get(name, ())):
            self.close(name, server)

    def dial(self, machine: Machine, probes: list[Probe]) -> list[Call]:
        """Opens a socket for each probe. `exchange` gives the outcomes."""
        with machine.entered():
            calls = [Call(socket.socket(family_of(it.address), TYPES[it.protocol])) for it in probes]
        for probe, call in zip(probes, calls, strict=True):
            call.socket.setblocking(False)
            for port in itertools.islice(SOURCE_PORTS, 100):
                with contextlib.suppress(OSError):
                    call.socket.bind((probe.source, port))
                    break
            if (error := call.socket.connect_ex((probe.address, probe.port))) not in (0, errno.EINPROGRESS):
                call.outcome = name_of(error)
        return calls

    def exchange(self, calls: list[Call]) -> None:
        """Sends a byte on each socket that has not failed, and waits for the answers."""
        calls = [call for call in calls if not call.outcome or call.server]
        for call in calls:
            call.outcome = ""
        # A few at a time, so that no server's receive buffer overflows.
        for start in range(0, len(calls), 100):
            for call in calls[start : start + 100]:
                self.selector.register(call.socket, selectors.EVENT_WRITE, (self.ask, call))
                self.waiting += 1
            while self.handle_events(0):
                pass
        while self.waiting and self.handle_events(SILENCE_SECONDS):
            pass

        for call in calls:
            if not call.outcome:
                self.finish(call, late_error(call))

    def send_stray_segment(self, call: Call, server: Machine) -> None:
        """Sends a segment beyond the window from the server of an established IPv4 connection."""
        with server.entered():
            raw = socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_TCP)
        with raw:
            raw.settimeout(60)
            self.exchange([call])
            while not (packet := raw.recv(999)).endswith(b"?"):
                pass
            client_port, port, sequence, acknowledged = struct.unpack("!HHII", packet[20:32])
            header = struct.pack("!HHII", port, client_port, (acknowledged + 5_000_000) % 2**32, (sequence + 1) % 2**32)
            header += struct.pack("!BBH", 0x50, 0x18, 500)
            total = sum(struct.unpack("!16H", packet[12:20] + struct.pack("!HH", 6, 24) + header + b"late"))
            segment = header + struct.pack("!HH", -total % 0xFFFF, 0) + b"late"
            raw.sendto(segment, (socket.inet_ntoa(packet[12:16]), 0))

    def handle_events(self, timeout: float) -> bool:
        events = self.selector.select(timeout)
        for key, _ in events:
            handler, *arguments = key.data
            handler(*arguments)
        return bool(events)

    def add(self, name: str, server: socket.socket, handler: Callable[[str, socket.socket], None]) -> None:
        self.sockets.setdefault(name, set()).add(server)
        self.selector.register(server, selectors.EVENT_READ, (handler, name, server))

    def close(self, name: str, server: socket.socket) -> None:
        self.sockets[name].remove(server)
        self.selector.unregister(server)
        server.close()

    def accept(self, name: str, listener: socket.socket) -> None:
        self.add(name, listener.accept()[0], self.answer_stream)

    def answer_stream(self, name: str, connection: socket.socket) -> None:
        with contextlib.suppress(OSError):
            if connection.recv(99):
                connection.send(answer(name, connection.getpeername()[0]))
                return
        self.close(name, connection)

    def answer_datagram(self, name: str, server: socket.socket) -> None:
        with contextlib.suppress(OSError):
            peer = server.recvfrom(99)[1]
            server.sendto(answer(name, peer[0]), peer)

    def ask(self, call: Call) -> None:
        try:
            call.socket.send(b"?")
        except BlockingIOError:
            return self.finish(call, late_error(call))
        except PermissionError:
            # A rule of the client's own machine has dropped or rejected the datagram. The next event tells which.
            pass
        except OSError as error:
            return self.finish(call, name_of(error.errno))
        self.selector.modify(call.socket, selectors.EVENT_READ, (self.listen, call))

    def listen(self, call: Call) -> None:
        try:
            self.finish(call, call.socket.recv(99).decode() or "closed")
        except OSError as error:
            self.finish(call, name_of(error.errno))

    def finish(self, call: Call, outcome: str) -> None:
        call.outcome = outcome
        self.selector.unregister(call.socket)
        self.waiting -= 1


def answer(name: str, peer: str) -> bytes:
    return f"{name} {peer.removeprefix('::ffff:')}".encode()


def late_error(call: Call) -> str:
    """An ICMP error that arrives during `connect` does not end the attempt, though the next SYN would."""
    error = call.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    return name_of(error) if error else "timeout"


def family_of(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def name_of(error: int) -> str:
    return "refused" if error == errno.ECONNREFUSED else errno.errorcode[error]
