"""Stands before pebble, which predates RFC 9773, and adds renewal information and `replaces` to it.

The file `advised` names the certificate that is to be renewed at once, and `rejected` one that cannot be replaced.
Each `replaces` that it gets is a line of the file `replaced`.
"""

import base64
import http.client
import http.server
import json
import ssl
from pathlib import Path

ADDRESS = ("127.0.0.1", 14000)
PEBBLE = ("127.0.0.1", 14001)
INFO = "/renewal-info"


class Front(http.server.BaseHTTPRequestHandler):
    def reply(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        self.send_response(status)
        for name, value in headers:
            if name.lower() not in {"content-length", "transfer-encoding"}:
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def advise(self, certificate: str) -> None:
        year = 2020 if certificate == Path("advised").read_text().strip() else 2999
        window = {"start": f"{year}-01-01T00:00:00Z", "end": f"{year}-01-02T00:00:00Z"}
        self.reply(200, [("Retry-After", "21600")], json.dumps({"suggestedWindow": window}).encode())

    def forward(self, method: str, path: str, body: bytes) -> tuple[int, list[tuple[str, str]], bytes]:
        # pebble takes the host of its URLs from the request.
        connection = http.client.HTTPSConnection(*PEBBLE, context=ssl.create_default_context(cafile="pebble.crt"))
        connection.request(method, path, body, dict(self.headers) | {"Content-Length": str(len(body))})
        response = connection.getresponse()
        return response.status, response.getheaders(), response.read()

    def respond(self) -> None:
        if self.path.startswith(INFO):
            return self.advise(self.path.removeprefix(f"{INFO}/"))

        request = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        payload = base64.urlsafe_b64decode(json.loads(request)["payload"] + "==") if request else b""
        replaces = json.loads(payload).get("replaces") if payload else None
        if replaces:
            with Path("replaced").open("a") as log:
                print(replaces, file=log)
        if replaces and replaces == Path("rejected").read_text().strip():
            problem = {"type": "urn:ietf:params:acme:error:alreadyReplaced", "status": 409}
            return self.reply(409, [("Content-Type", "application/problem+json")], json.dumps(problem).encode())

        status, headers, body = self.forward(self.command, self.path, request)
        if self.path == "/dir":
            body = json.dumps(json.loads(body) | {"renewalInfo": f"https://{self.headers['Host']}{INFO}"}).encode()
        elif replaces and status == 201:
            body = json.dumps(json.loads(body) | {"replaces": replaces}).encode()
        return self.reply(status, headers, body)

    do_GET = do_HEAD = do_POST = respond


def main() -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("pebble.crt", "pebble.key")
    server = http.server.ThreadingHTTPServer(ADDRESS, Front)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    server.serve_forever()


main()
