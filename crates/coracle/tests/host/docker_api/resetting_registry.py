"""An empty registry with TLS on port 5443. Like a load balancer, it resets the connection of its first request."""

import socket
import ssl
import struct

context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("tls.crt", "tls.key")
server = context.wrap_socket(socket.create_server(("127.0.0.1", 5443)), server_side=True)
print("listening", flush=True)

has_reset = False
for _ in range(100):
    try:
        with server.accept()[0] as connection:
            connection.recv(1 << 16)
            if has_reset:
                connection.sendall(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            else:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                has_reset = True
    except OSError as error:
        print(error, flush=True)
