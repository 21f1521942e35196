"""Sends the requests of cases.yaml to nginx and to Coracle, and compares what the client and the backend see.

usage: compare.py PEERS ADDRESS
"""

import hashlib
import http.client
import http.server
import json
import re
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import yaml
from configure import configuration, paths

PEERS, ADDRESS = sys.argv[1:]
CASES = yaml.safe_load(Path(__file__).with_name("cases.yaml").read_text())
BACKENDS = max(len(case["ingresses"]) for case in CASES.values())
TIMEOUT = 180
IGNORED = {"connection", "date", "coracle-hops"}


class Backend(http.server.BaseHTTPRequestHandler):
    """Responds with what it has received. The path /auth admits the cookie `session=ann`."""

    def read_body(self) -> bytes:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        while "Transfer-Encoding" in self.headers:
            chunk = self.rfile.read(int(self.rfile.readline(), 16) + 2)[:-2]
            if not chunk:
                break
            body += chunk
        return body

    def respond(self) -> None:
        seen = [f"{name.lower()}: {value}" for name, value in self.headers.items() if name.lower() not in IGNORED]
        seen += [f"{self.server.server_port} {self.command} {self.path}", hashlib.sha256(self.read_body()).hexdigest()]
        body = "\n".join(f"backend {line}" for line in seen).encode()
        is_refused = self.path == "/auth" and "session=ann" not in self.headers.get("Cookie", "").split("; ")
        self.send_response(401 if is_refused else 500 if self.path == "/fail" else 200)
        headers = {"X-Powered-By": "PHP", "X-Frame-Options": "own", "X-User": "ann", "Content-Length": len(body)}
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = do_OPTIONS = respond

    def log_message(self, *_: object) -> None:
        pass


def run(command: str, text: str = "") -> str:
    return subprocess.run(command.split(), input=text, text=True, check=True, stdout=subprocess.PIPE).stdout


def issue(name: str, more: str = "") -> dict[str, str]:
    run(
        f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name}"
        f" -addext subjectAltName=DNS:{name} -keyout {name}.key -out {name}.crt {more}"
    )
    return {f"tls.{part}": Path(f"{name}.{part}").read_text() for part in ("crt", "key")}


def secrets() -> dict[str, dict[str, str]]:
    Path("users").write_text("ann:" + run("openssl passwd -6 sesame"))
    data = {"users": {"auth": Path("users").read_text()}, "ca": {"ca.crt": issue("ca")["tls.crt"]}}
    issue("client", "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE")
    issue("ingress.local")
    entries = [entry for case in CASES.values() for it in case["ingresses"] for entry in it.get("tls", [])]
    return data | {name: issue(name) for name in {entry["secretName"] for entry in entries} - {"absent"}}


def objects() -> Iterator[dict]:
    def of(version: str, kind: str, name: str, metadata: dict | None = None, **fields: object) -> dict:
        return {"apiVersion": version, "kind": kind, "metadata": {"name": name, **(metadata or {})}, **fields}

    yield of("networking.k8s.io/v1", "IngressClass", "nginx", spec={"controller": "coracle.local/ingress"})
    for name, data in secrets().items():
        yield of("v1", "Secret", name, stringData=data)
    for number in range(BACKENDS):
        labels = {"labels": {"kubernetes.io/service-name": f"s{number}"}}
        fields = {"endpoints": [{"addresses": [ADDRESS]}], "ports": [{"name": "", "port": 9000 + number}]}
        yield of("v1", "Service", f"s{number}", spec={"ports": [{"port": 80}]})
        yield of("discovery.k8s.io/v1", "EndpointSlice", f"s{number}", labels, addressType="IPv4", **fields)
    for host, case in CASES.items():
        for number, ingress in enumerate(case["ingresses"]):
            backend = {"service": {"name": f"s{number}", "port": {"number": 80}}}
            rule = {"paths": [{"pathType": kind, "path": it, "backend": backend} for kind, it in paths(ingress)]}
            spec = {"ingressClassName": "nginx", "tls": ingress.get("tls"), "rules": [{"host": host, "http": rule}]}
            names = ingress.keys() - {"paths", "tls"}
            metadata = {"annotations": {f"nginx.ingress.kubernetes.io/{name}": ingress[name] for name in names}}
            yield of("networking.k8s.io/v1", "Ingress", f"{host.replace('*', 'any')}.{number}", metadata, spec=spec)


def observe(host: str, request: dict, port_offset: int) -> list[str]:
    """Returns the lines that describe the result of a request."""
    connection = http.client.HTTPConnection(host)
    connection.sock = socket.create_connection((ADDRESS, port_offset + (443 if request.get("tls") else 80)), TIMEOUT)
    seen = []
    if request.get("tls"):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.load_cert_chain("client.crt", "client.key")
        connection.sock = context.wrap_socket(connection.sock, server_hostname=host)
        der = connection.sock.getpeercert(True)
        seen += [f"certificate of {name}" for name in [*CASES, "ingress.local"] if name.encode() in der]

    body = hashlib.shake_128().digest(request["bytes"]) if "bytes" in request else None
    method = request.get("method", "POST" if body else "GET")
    content = [body] if request.get("chunked") else body
    connection.request(method, request.get("path", "/"), content, request.get("headers", {}))
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()

    # Each proxy has its own pages for errors and redirects.
    is_page = response.status >= 300 and "backend" not in text
    ignored = IGNORED | {"content-length"} | ({"content-type"} if is_page else set())
    seen += [f"{name.lower()}: {value}" for name, value in response.getheaders() if name.lower() not in ignored]
    seen += [f"status {response.status}"] + ([] if is_page else text.splitlines())
    return sorted(re.sub(r"\b[0-9a-f]{32}$", "ID", line) for line in seen)


def differences(requests: list[tuple[str, dict]]) -> Iterator[str]:
    for host, request in requests:
        try:
            theirs, ours = observe(host, request, 8000), observe(host, request, 0)
        except (OSError, http.client.HTTPException) as error:
            yield f"{host} {request}: {error!r}"
            continue
        if theirs != ours or "status 502" in theirs:
            yield f"{host} {request}\n  nginx:   {set(theirs) - set(ours)}\n  Coracle: {set(ours) - set(theirs)}"


def main() -> None:
    for number in range(BACKENDS):
        backend = http.server.ThreadingHTTPServer(("", 9000 + number), Backend)
        threading.Thread(target=backend.serve_forever, daemon=True).start()
    run("kubectl create --validate=false -f -", json.dumps({"apiVersion": "v1", "kind": "List", "items": [*objects()]}))
    Path("nginx.conf").write_text(configuration(CASES, PEERS))
    requests = [
        (host.replace("*", "any"), {"path": it} if isinstance(it, str) else it)
        for host, case in CASES.items()
        for it in case["requests"]
    ]

    command = f"{PEERS}/sbin/nginx -p {Path.cwd()} -e nginx.log -c nginx.conf"
    run(f"{command} -t")
    nginx = subprocess.Popen(command.split())
    try:
        # Routes, endpoints and Secrets reach the proxy in any order.
        deadline = time.monotonic() + TIMEOUT
        while (found := list(differences(requests))) and time.monotonic() < deadline:
            time.sleep(2)
    finally:
        nginx.kill()
    if found:
        sys.exit("\n".join(found))
    print(f"{len(requests)} requests for {len(CASES)} hosts had the same results")


main()
