"""The servers around an API server: systemd's socket, and a proxy whose tunnels all end at a busy webhook."""

import http.server
import os
import socket
import ssl

TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
SEEN: set[bytes] = set()


class Handler(http.server.BaseHTTPRequestHandler):
    def do_CONNECT(self) -> None:
        self.send_response(200)
        self.end_headers()
        with TLS.wrap_socket(self.connection, server_side=True) as tunnel:
            Handler(tunnel, self.client_address, self.server)

    def do_POST(self) -> None:
        review = self.rfile.read(int(self.headers["Content-Length"]))
        status, body = (403, b"second call") if review in SEEN else (429, b"busy")
        SEEN.add(review)
        self.send_response(status)
        self.send_header("Retry-After", "1")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def main() -> None:
    TLS.load_cert_chain(os.path.expanduser("~/crt"), os.path.expanduser("~/key"))
    proxy = http.server.ThreadingHTTPServer(("127.0.0.1", 3128), Handler)
    systemd = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    systemd.bind("/run/notify")
    print("listening", flush=True)
    print(systemd.recv(1024).decode(), flush=True)
    proxy.serve_forever()


main()
