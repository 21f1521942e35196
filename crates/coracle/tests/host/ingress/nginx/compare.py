"""Sends each request of cases.yaml once to nginx and once to Coracle, and compares what the client, the backend and
the authentication service see.

usage: compare.py PEERS ADDRESS
"""

import contextlib
import hashlib
import http.client
import json
import re
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import backends
import yaml
from backends import IGNORED, TIMEOUT, Backend, Exchange
from configure import Ingress, configuration

PEERS, ADDRESS = sys.argv[1:]
CASES = yaml.safe_load(Path(__file__).with_name("cases.yaml").read_text())
HOSTS = {host: [Ingress(host, *it) for it in enumerate(case["ingresses"])] for host, case in CASES.items()}
INGRESSES = [ingress for ingresses in HOSTS.values() for ingress in ingresses]
SERVICES = {ingress.service: ingress.port for ingress in INGRESSES}
CERTIFICATES = {entry["secretName"] for it in INGRESSES for entry in it.entries("tls")} - {"absent"}
# What is added to ports 80 and 443.
NGINX, CORACLE = 8000, 0
BURST_MAX = 200
CLIENT = '/DC=test/C=DE/O=Acme, "Inc."/OU=a+UID=b/CN=#Zoë /emailAddress=zoe@example.test'
# The intended differences, which ingress-annotations.md lists. Each must occur.
# The headers that only Coracle sends:
ADDED = {"Vary: Origin", "auth X-Original-Uri", "auth X-Scheme"}
ADDED |= {f"auth X-Forwarded-{word}" for word in ("Host", "Port", "Proto", "Scheme", "Uri", "Method")}
# The names that the proxy itself adds, where nginx does not spell them with one capital in each word:
RESPELLED = {"X-Real-IP", "X-Request-ID", "X-Original-URI", "X-Original-URL", "WWW-Authenticate"}
RESPELLED |= {f"ssl-client-{word}" for word in ("verify", "subject-dn", "issuer-dn")}
# The names of the response that arrives over HTTP/2:
RESPELLED |= {"lower", "x-frame-options", "x-order-id", "x-powered-by", "x-user"}
UNUSED = ADDED | RESPELLED


def run(command: str, *more: str, text: str = "") -> str:
    return subprocess.run([*command.split(), *more], input=text, text=True, check=True, stdout=subprocess.PIPE).stdout


def issue(name: str, subject: str = "", is_signed: bool = False) -> dict[str, str]:
    signer = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE" if is_signed else ""
    run(
        f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -utf8 {signer}"
        f" -addext subjectAltName=DNS:{name} -keyout {name}.key -out {name}.crt -subj",
        subject or f"/CN={name}",
    )
    return {f"tls.{part}": Path(f"{name}.{part}").read_text() for part in ("crt", "key")}


def secrets() -> dict[str, dict[str, str]]:
    hashed = run("openssl passwd -6 sesame").strip()
    for name in ("users.auth-file", "staff.auth-map"):
        Path(name).write_text(f"ann:{hashed}\n")
    ca = {"ca.crt": issue("ca")["tls.crt"]}
    issue("client", CLIENT, is_signed=True)
    issue("backend.test", is_signed=True)
    issue("ingress.local")

    data = {"users": {"auth": f"ann:{hashed}"}, "staff": {"ann": hashed}, "ca": ca}
    return data | {"lent": issue("lent", is_signed=True) | ca} | {name: issue(name) for name in CERTIFICATES}


def probes() -> Iterator[tuple[str, dict, dict, str]]:
    """Yields a host for each Secret, with its Ingress, a request, and a line of the result once the proxy has it."""
    for name in CERTIFICATES:
        host = f"probe.{name}"
        yield host, {"tls": [{"hosts": [host], "secretName": name}]}, {"tls": True}, f"certificate of {name}"
    for name in ("users", "staff"):
        yield f"probe.{name}", {"auth-type": "basic", "auth-secret": name}, {}, "status 401"
    yield "probe.ca", {"auth-tls-secret": "ca"}, {}, "status 400"
    yield "probe.lent", {"backend-protocol": "HTTPS", "proxy-ssl-secret": "lent"}, {}, "status 200"


def of(version: str, kind: str, name: str, metadata: dict | None = None, **fields: object) -> dict:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, **(metadata or {})}, **fields}


def ingress_object(host: str, ingress: Ingress, class_name: str) -> dict:
    backend = {"service": {"name": ingress.service, "port": {"number": 80}}}
    rule = {"paths": [{"pathType": kind, "path": path, "backend": backend} for kind, path in ingress.paths()]}
    spec = {"ingressClassName": class_name, "tls": ingress.entries("tls"), "rules": [{"host": host, "http": rule}]}
    names = ingress.fields.keys() - {"paths", "tls", "stalled"}
    metadata = {"annotations": {f"nginx.ingress.kubernetes.io/{name}": ingress.fields[name] for name in names}}
    return of("networking.k8s.io/v1", "Ingress", ingress.name, metadata, spec=spec)


def objects() -> Iterator[dict]:
    yield of("networking.k8s.io/v1", "IngressClass", "nginx", spec={"controller": "coracle.local/ingress"})
    for name, data in secrets().items():
        yield of("v1", "Secret", name, stringData=data)
    for name, port in SERVICES.items():
        labels = {"labels": {"kubernetes.io/service-name": name}}
        fields = {"endpoints": [{"addresses": [ADDRESS]}], "ports": [{"name": "", "port": port}]}
        yield of("v1", "Service", name, spec={"ports": [{"port": 80}]})
        yield of("discovery.k8s.io/v1", "EndpointSlice", name, labels, addressType="IPv4", **fields)
    for host, ingresses in HOSTS.items():
        yield from (ingress_object(host, ingress, "nginx") for ingress in ingresses)
    # A watch keeps the order of writes, so a proxy that serves these has all other Ingresses.
    for host, fields, _, _ in probes():
        yield ingress_object(host, Ingress(host, 0, fields), "coracle")


def connect(host: str, request: dict, proxy: int) -> http.client.HTTPConnection:
    connection = http.client.HTTPConnection(host)
    connection.sock = socket.create_connection((ADDRESS, proxy + (443 if request.get("tls") else 80)), TIMEOUT)
    if request.get("tls"):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        if not request.get("anonymous"):
            context.load_cert_chain("client.crt", "client.key")
        connection.sock = context.wrap_socket(connection.sock, server_hostname=host)
    return connection


def send(host: str, request: dict, proxy: int) -> list[str]:
    """Returns the lines that describe the response."""
    with contextlib.closing(connect(host, request, proxy)) as connection:
        der = connection.sock.getpeercert(True) if request.get("tls") else b""
        seen = [f"certificate of {name}" for name in [*CASES, "ingress.local"] if name.encode() in der]

        body = hashlib.shake_128().digest(request["bytes"]) if "bytes" in request else None
        method = request.get("method", "POST" if body else "GET")
        content = [body] if request.get("chunked") else body
        connection.request(method, request.get("path", "/"), content, request.get("headers", {}))
        response = connection.getresponse()
        text = response.read().decode()

    # Each proxy has its own pages for errors and redirects.
    is_page = response.status >= 300 and "backend" not in text
    ignored = IGNORED | {"content-length"} | ({"content-type"} if is_page else set())
    seen += [f"{name}: {value}" for name, value in response.getheaders() if name.lower() not in ignored]
    return [*seen, f"status {response.status}", *([] if is_page else text.splitlines())]


def observe(host: str, request: dict, proxy: int) -> list[str]:
    """Returns the lines that describe all results of a request."""
    exchange = Backend.exchange = Exchange()
    with ThreadPoolExecutor() as pool:
        try:
            if "beside" in request:
                pool.submit(send, host, {"path": request["beside"]}, proxy)
                exchange.is_held.wait(TIMEOUT)
            seen = send(host, request, proxy)
            # How many requests a rate per second admits depends on their pace. That it refuses one does not.
            if request.get("burst") and any("status 503" in send(host, request, proxy) for _ in range(BURST_MAX)):
                seen.append("a burst is refused")
        finally:
            exchange.is_over.set()
    return sorted(re.sub(r"\b[0-9a-f]{32}$", "ID", line) for line in seen + exchange.auth_lines)


def wait_for(line: str, host: str, request: dict, proxy: int) -> None:
    deadline = time.monotonic() + TIMEOUT
    seen = []
    while line not in seen:
        if time.monotonic() > deadline:
            sys.exit(f"{host} never had {line!r}, but {seen}")
        time.sleep(0.1)
        with contextlib.suppress(OSError, http.client.HTTPException):
            seen = send(host, request, proxy)


def is_added(line: str) -> bool:
    entries = ADDED & {line, line.partition(": ")[0]}
    UNUSED.difference_update(entries)
    return bool(entries)


def respelled(line: str) -> str:
    name = line.partition(": ")[0].rpartition(" ")[2]
    if name not in RESPELLED:
        return line
    UNUSED.discard(name)
    return line.replace(name, name.title(), 1)


def difference(host: str, request: dict) -> str | None:
    try:
        theirs = observe(host, request, NGINX)
        ours = observe(host, request, CORACLE)
    except (OSError, http.client.HTTPException) as error:
        return f"{host} {request}: {error!r}"

    # A case must not pass because both proxies fail alike.
    status = next(int(line.split()[1]) for line in theirs if line.startswith("status "))
    if status != request.get("status", min(status, 500)):
        return f"{host} {request}: nginx has the status {status}"

    theirs = sorted(line if line in ours else respelled(line) for line in theirs)
    ours = [line for line in ours if line in theirs or not is_added(line)]
    if theirs == ours:
        return None
    return f"{host} {request}\n  nginx:   {set(theirs) - set(ours)}\n  Coracle: {set(ours) - set(theirs)}"


def main() -> None:
    requests = [
        (host.replace("*", "any"), {"path": it} if isinstance(it, str) else it)
        for host, case in CASES.items()
        for it in case["requests"]
    ]
    targets = {request.get("path", "/") for host, request in requests if host == "sso.test"}
    Path("nginx.conf").write_text(configuration(HOSTS, targets, PEERS))
    listed = json.dumps({"apiVersion": "v1", "kind": "List", "items": [*objects()]})
    command = f"{PEERS}/sbin/nginx -p {Path.cwd()} -e nginx.log -c nginx.conf"
    run(f"{command} -t")

    with contextlib.ExitStack() as stack:
        for held in backends.start(max(map(len, HOSTS.values()))):
            stack.enter_context(held)
        stack.callback(subprocess.Popen(command.split()).kill)
        run("kubectl create --validate=false -f -", text=listed)
        wait_for("status 404", "probe", {}, NGINX)
        for host, _, request, line in probes():
            wait_for(line, host, request, CORACLE)
        found = [text for host, request in requests if (text := difference(host, request))]

    found += [f"no longer a difference: {entry}" for entry in sorted(UNUSED)]
    if found:
        sys.exit("\n".join(found))
    print(f"{len(requests)} requests for {len(CASES)} hosts had the same results")


main()
