"""Asks Coracle's DNS and CoreDNS for the same names, with raw queries and through real clients."""

import itertools
import os
import re
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.rdatatype
import outside
from api import WAIT_SECONDS_MAX, Api
from judge import Dice, Process, judge
from records import DOMAIN, Records
from verdict import Difference, Telling

UPSTREAM = "192.0.2.22"
OURS = "192.0.2.21"
SERVERS = (UPSTREAM, OURS)
PROGRAMS = Path(os.environ["PROGRAMS"])
CLIENTS = {"glibc": "getaddrinfo-glibc", "musl": "getaddrinfo-musl", "Go": "go-resolver"}
USUAL_TYPES = ("A", "AAAA", "SRV")
OTHER_TYPES = ("CNAME", "TXT", "MX", "NS", "SOA", "PTR", "ANY", "HTTPS", "CAA", "NAPTR", "TYPE65280")
API = Api(6443)
# When each name was first asked for. A cached TTL may have aged by as long as that is ago.
FIRST_ASKED: dict[str, float] = {}
# The names that CoreDNS has denied for some type.
DENIED: set[str] = set()


def ask(server: str, query: dns.message.Message, is_tcp: bool = False) -> dns.message.Message:
    """Fails if the response is malformed, has trailing bytes, or is larger than the query allows."""
    if is_tcp:
        return dns.query.tcp(query, server, timeout=30, one_rr_per_rrset=True)
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(30)
        client.connect((server, 53))
        client.send(query.to_wire())
        data = client.recv(65535)
    assert len(data) <= max(query.payload, 512), f"{server} sends {len(data)} bytes for {query}"
    return dns.message.from_wire(data, one_rr_per_rrset=True)


def wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    end = time.monotonic() + seconds
    while not (is_met := condition()) and time.monotonic() < end:
        time.sleep(0.1)
    return is_met


def wait_for_servers(records: Records) -> None:
    """A server that knows the last Service and its slice knows the earlier ones."""
    records.add_pool("last", 1)
    # CoreDNS caches a denial for each type.
    types = itertools.count(1000)

    def knows(server: str) -> bool:
        try:
            return ask(server, dns.message.make_query(records.full("last"), next(types))).rcode() == dns.rcode.NOERROR
        except ConnectionRefusedError:
            return False

    assert wait_until(lambda: all(map(knows, SERVERS)), WAIT_SECONDS_MAX), "a server does not follow the API"


def differences(what: str, upstream: list[str], ours: list[str], **texts: str) -> Iterator[Difference]:
    if sorted(upstream) != sorted(ours):
        yield Difference(what, sorted(upstream), sorted(ours), is_set=True, **texts)


def parts(response: dns.message.Message) -> dict[str, list[str]]:
    found = {
        "code": [dns.rcode.to_text(response.rcode())],
        "question": [it.to_text() for it in response.question],
        "EDNS": [f"{response.edns} {response.payload} {dns.flags.edns_to_text(response.ednsflags)}"],
    }
    found |= {f"flag {flag.name}": [str(bool(response.flags & flag))] for flag in dns.flags.Flag}
    if response.flags & dns.flags.TC:
        return found

    # glibc reads the aliases in their order, and before the addresses.
    found["order"] = [" ".join(name for name, _ in itertools.groupby(str(it.name).lower() for it in response.answer))]
    for name, section in zip(("answer", "authority", "additional"), response.sections[1:], strict=True):
        texts = [f"{it.name} {dns.rdatatype.to_text(it.rdtype)} {it[0]}".lower() for it in section]
        # The serial of the zone is the time of its last change.
        found[name] = [re.sub(rf"(hostmaster\.{DOMAIN}\.) \d+", r"\1", text) for text in texts]
    return found


def compare(telling: Telling, what: str, query: dns.message.Message, is_tcp: bool) -> None:
    # A response with an alias has the TTL of its target, which may have been cached for another name.
    name = query.question[0].name.to_text().lower()
    since = FIRST_ASKED.setdefault(name, time.monotonic()) if "alias" not in what else FIRST_ASKED[str(telling)]
    responses = [ask(server, query, is_tcp) for server in SERVERS]
    if telling.is_sabotaged:
        responses[1].answer = responses[1].answer[1:]

    if responses[0].rcode() == dns.rcode.NXDOMAIN:
        DENIED.add(name)
    probe = f"ask for {dns.rdatatype.to_text(query.question[0].rdtype)} of {what}" + " (missing)" * (name in DENIED)
    if "signed" in what and not query.ednsflags & dns.flags.DO:
        probe += " with AD alone" if query.flags & dns.flags.AD else " without AD and DO"
    detail = f"{'TCP' if is_tcp else 'UDP'} {query.to_text()}".replace("\n", " ")
    upstream, ours = map(parts, responses)
    found = [it for part in upstream.keys() & ours.keys() for it in differences(part, upstream[part], ours[part])]

    # Servers shuffle addresses and compress differently. So a truncated response only needs as many records.
    counts = [[len(section) for section in response.sections[1:]] for response in responses]
    if responses[1].flags & dns.flags.TC and counts[1] < counts[0]:
        found.append(Difference("records before the truncation", *counts))

    ttls = [sorted({it.ttl for section in response.sections[1:] for it in section}) for response in responses]
    age = time.monotonic() - since + 1
    if all(ttls) and any(abs(one - other) > age for one in ttls[0] for other in ttls[1]):
        found.append(Difference("TTL", *ttls))
    telling.note(*(replace(it, probe=probe, detail=detail) for it in found))


def compare_queries(telling: Telling, records: Records, dice: Dice) -> None:
    for name, what in records.names.items():
        is_rich = what.startswith(("outside", "alias", "zone", "version", "name server"))
        others = OTHER_TYPES if is_rich or not telling.is_short else dice.sample(OTHER_TYPES, 2)
        kinds = ["PTR", "A"] if what.startswith("reverse") else [*USUAL_TYPES, *others]
        # The second query of a type finds the cache filled.
        for kind in kinds + kinds[:3] * (is_rich or what.endswith("pool Service")):
            # CoreDNS 1.8.4 knows its own name and its zone's NS record only in lower case, and caches the denial.
            is_mixed = dice.randrange(4) == 0 and what != "name server" and (what, kind) != ("zone", "NS")
            cases = Dice(dice.random())
            spelled = "".join(cases.one(it, it.upper()) for it in name) if is_mixed else name
            query = dns.message.make_query(spelled, kind)
            query.flags |= dice.one(0, 0, dns.flags.AD, dns.flags.CD)
            if payload := dice.one(0, 0, 512, 1232, 4096, 8192):
                query.use_edns(0, dice.one(0, dns.flags.DO), payload)
            compare(telling, what, query, is_tcp=dice.randrange(4) == 0)
            if telling.is_sabotaged and telling.unknown:
                return


def compare_clients(telling: Telling, records: Records) -> None:
    def look_up(program: str, server: str) -> list[str]:
        searches = f"{records.namespace}.svc.{DOMAIN} svc.{DOMAIN} {DOMAIN} corp.test"
        # Go otherwise takes the canonical name from whichever response comes first.
        options = "ndots:5 single-request" if program == CLIENTS["Go"] else "ndots:5"
        Path("/etc/resolv.conf").write_text(f"nameserver {server}\nsearch {searches}\noptions {options}\n")
        return subprocess.check_output([PROGRAMS / "clients" / program, *records.short_names], text=True).splitlines()

    for client, program in CLIENTS.items():
        upstream, ours = (look_up(program, server) for server in SERVERS)
        assert any("203.0.113.4" in line for line in upstream), f"{client} resolves nothing"
        for (name, what), *lines in zip(records.short_names.items(), upstream, ours, strict=True):
            results = [line.lower().split() for line in lines]
            if client == "musl" and ("many" in what or "pool" in what):
                # It takes the addresses that fit into 512 bytes, and servers shuffle them.
                results = [[f"{min(len(result), len(results[0]))} results"] for result in results]
            telling.note(*differences("results", *results, probe=f"look up {what} with {client}", detail=name))


def compare_haproxy(telling: Telling, name: str, size: int) -> None:
    text = "global\n  stats socket /run/haproxy.sock\n  maxconn 16\n"
    for server in SERVERS:
        text += f"resolvers {server}\n  nameserver dns {server}:53\n  accepted_payload_size 8192\n"
        text += f"backend {server}\n  server-template pod {size} {name} resolvers {server} init-addr none\n"
    Path("haproxy.cfg").write_text(text)
    unpacked = PROGRAMS / "haproxy/usr"
    libraries = ":".join(str(it) for it in [unpacked / "lib", *unpacked.glob("lib/*-linux-gnu")])
    command = ["env", f"LD_LIBRARY_PATH={libraries}", f"{unpacked}/sbin/haproxy", "-db", "-f", "haproxy.cfg"]
    haproxy = Process("haproxy", *command)

    def backends(server: str) -> list[str]:
        with socket.socket(socket.AF_UNIX) as client:
            if client.connect_ex("/run/haproxy.sock"):
                return []
            client.sendall(f"show servers state {server}\n".encode())
            rows = [line.split() for line in client.makefile() if line.count(" ") > 18 and line[0] != "#"]
        return [f"{row[4]}:{row[18]}" for row in rows if row[4] != "-"]

    wait_until(lambda: all(len(backends(server)) == size for server in SERVERS), WAIT_SECONDS_MAX)
    upstream, ours = map(backends, SERVERS)
    haproxy.kill()
    assert len(upstream) == size, f"HAProxy finds {len(upstream)} of {size} endpoints with CoreDNS"
    telling.note(*differences("backends", upstream, ours, probe="balance with HAProxy", detail=name))


def tell(tellings: list[Telling]) -> None:
    for telling in tellings:
        dice = Dice(telling.seed)
        records = Records(API, dice, telling.steps)
        records.generate(telling.is_short)
        wait_for_servers(records)
        FIRST_ASKED[str(telling)] = time.monotonic()

        compare_queries(telling, records, dice)
        if not telling.is_sabotaged:
            compare_clients(telling, records)
            for name, size in records.pools.items():
                compare_haproxy(telling, name, size)
        telling.is_complete = True


def add_dns_service() -> None:
    """CoreDNS names itself after the Service that has its address as an endpoint."""
    ports = [{"name": "dns", "protocol": "UDP", "port": 53}]
    API.create("Service", "kube-dns", "kube-system", spec={"clusterIP": "10.96.0.10", "ports": ports})
    metadata = {"name": "kube-dns", "labels": {"kubernetes.io/service-name": "kube-dns"}}
    fields = {"addressType": "IPv4", "ports": ports, "endpoints": [{"addresses": [UPSTREAM]}]}
    API.create("EndpointSlice", "kube-dns", "kube-system", metadata=metadata, **fields)


outside.start()
add_dns_service()
# What CoreDNS leaves to chance is not compared, so no story is retold.
judge(["dns"], tell, at_once=1, copies=())
