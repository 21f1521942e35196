"""The recursive server for all names outside the cluster, to which both DNS servers forward."""

import socket
import socketserver

import dns.exception
import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.rdatatype
import dns.rrset
from judge import in_background

ADDRESS = "192.0.2.53"
SOA = dns.rrset.from_text(".", 600, "IN", "SOA", "ns.test. admin.test. 1 2 3 4 600")
# The records of each name, which is in lower case and ends in a dot.
ZONE: dict[str, list[dns.rrset.RRset]] = {}


def add(name: str, ttl: int, kind: str, *values: str) -> None:
    ZONE.setdefault(name, []).append(dns.rrset.from_text(name, ttl, "IN", kind, *values))


def respond(query: dns.message.Message) -> dns.message.Message:
    """A name's first label can ask for an error. All names with the label `signed` count as validated."""
    response = dns.message.make_response(query, recursion_available=True)
    response.flags |= query.flags & dns.flags.CD
    name = query.question[0].name.to_text().lower()
    kind = query.question[0].rdtype
    if code := {"broken": dns.rcode.SERVFAIL, "refused": dns.rcode.REFUSED}.get(name.partition(".")[0]):
        response.set_rcode(code)
        return response
    if name.startswith("signed.") and (query.flags & dns.flags.AD or query.ednsflags & dns.flags.DO):
        response.flags |= dns.flags.AD

    while kind != dns.rdatatype.CNAME and name in ZONE and ZONE[name][0].rdtype == dns.rdatatype.CNAME:
        response.answer.append(ZONE[name][0])
        name = ZONE[name][0][0].target.to_text()
    records = [it for it in ZONE.get(name, []) if kind in (it.rdtype, dns.rdatatype.ANY)]
    response.answer += records
    if not records:
        response.authority.append(SOA)
    if name not in ZONE:
        response.set_rcode(dns.rcode.NXDOMAIN)
    return response


class Datagrams(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        query = dns.message.from_wire(self.request[0])
        response = respond(query)
        try:
            data = response.to_wire(max_size=max(query.payload, 512))
        except dns.exception.TooBig:
            response.flags |= dns.flags.TC
            response.answer = []
            data = response.to_wire()
        self.request[1].sendto(data, self.client_address)


class Connections(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        while self.request.recv(1, socket.MSG_PEEK):
            query, _ = dns.query.receive_tcp(self.request)
            self.request.sendall(respond(query).to_wire(max_size=65535, prepend_length=True))


def start() -> None:
    tcp = socketserver.ThreadingTCPServer((ADDRESS, 53), Connections)
    tcp.daemon_threads = True
    in_background(tcp.serve_forever)
    in_background(socketserver.UDPServer((ADDRESS, 53), Datagrams).serve_forever)
