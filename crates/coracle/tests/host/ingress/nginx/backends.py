"""The backends of both proxies. Each takes HTTP and HTTPS on one port, and responds with what it has received."""

import contextlib
import hashlib
import http.server
import socket
import ssl
import threading
import time
from dataclasses import dataclass, field

from configure import FIRST_PORT, STALLED_PORT

TIMEOUT = 180
IGNORED = {"connection", "date", "coracle-hops"}
TLS_HANDSHAKE = b"\x16"


@dataclass
class Exchange:
    """What the backends share with the client for one request."""

    auth_lines: list[str] = field(default_factory=list)
    is_held: threading.Event = field(default_factory=threading.Event)
    is_over: threading.Event = field(default_factory=threading.Event)


class Backend(http.server.BaseHTTPRequestHandler):
    """The path /auth admits the cookie `session=ann`. Paths that end in /fail, /slow and /hold do that."""

    exchange = Exchange()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)

    def setup(self) -> None:
        if self.request.recv(1, socket.MSG_PEEK) == TLS_HANDSHAKE:
            self.request = self.tls.wrap_socket(self.request, server_side=True)
        super().setup()

    def finish(self) -> None:
        super().finish()
        self.request.close()

    def read_body(self) -> bytes:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        while "Transfer-Encoding" in self.headers:
            chunk = self.rfile.read(int(self.rfile.readline(), 16) + 2)[:-2]
            if not chunk:
                break
            body += chunk
        return body

    def received(self) -> list[str]:
        seen = [f"{name}: {value}" for name, value in self.headers.items() if name.lower() not in IGNORED]
        seen += [f"{self.server.server_port} {self.requestline}", hashlib.sha256(self.read_body()).hexdigest()]
        if isinstance(self.request, ssl.SSLSocket):
            client = (self.request.getpeercert() or {}).get("subject")
            seen.append(f"TLS for {getattr(self.request, 'asked_name', None)} from {client}")
        return seen

    def respond(self) -> None:
        exchange = self.exchange
        seen = self.received()
        body = "\n".join(f"backend {line}" for line in seen).encode()
        headers = {"X-Powered-By": "PHP", "X-Frame-Options": "own", "X-User": "ann", "Content-Length": len(body)}
        headers |= {"X-Order-ID": "7", "lower": "a"}
        status = 500 if self.path.endswith("/fail") else 200

        if self.path.partition("?")[0] == "/auth":
            exchange.auth_lines += [f"auth {line}" for line in seen]
            cookies = self.headers.get("Cookie", "").split("; ")
            status = 200 if "session=ann" in cookies else 403 if "session=eve" in cookies else 401
            headers |= {"Set-Cookie": "seen=1", "WWW-Authenticate": "Bearer"}
        elif self.path.endswith("/slow"):
            time.sleep(2)
        elif self.path.endswith("/hold"):
            exchange.is_held.set()
            exchange.is_over.wait(TIMEOUT)

        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = do_OPTIONS = respond

    def log_message(self, *_: object) -> None:
        pass


class Server(http.server.ThreadingHTTPServer):
    def handle_error(self, *_: object) -> None:
        """Proxies that time out or reject the certificate leave early."""


def start(count: int) -> list[socket.socket]:
    """Starts the backends. While the result is kept, connections to the stalled one get no response."""
    Backend.tls.load_cert_chain("backend.test.crt", "backend.test.key")
    Backend.tls.load_verify_locations("ca.crt")
    Backend.tls.verify_mode = ssl.CERT_OPTIONAL
    Backend.tls.sni_callback = lambda connection, name, _: setattr(connection, "asked_name", name)
    for number in range(count):
        threading.Thread(target=Server(("", FIRST_PORT + number), Backend).serve_forever, daemon=True).start()

    # The kernel drops further handshakes once the queue of a listener is full.
    sockets = [socket.create_server(("", STALLED_PORT), backlog=0)]
    with contextlib.suppress(TimeoutError):
        for _ in range(8):
            sockets.append(socket.create_connection(("127.0.0.1", STALLED_PORT), 1))
    return sockets
