"""Stands in for the receiver of a log driver, and prints each message without what differs between two runs.

usage: receiver.py fluentd|journald|syslog tcp|tls|udp|unixgram PORT|PATH
"""

import io
import json
import re
import socket
import ssl
import sys
from pathlib import Path
from typing import Any, BinaryIO

VARIABLES = [
    (r"[A-Z][a-z]{2} [ \d]\d \d\d:\d\d:\d\d", "STAMP"),
    (r"(?<=>1 )\S+", lambda time: re.sub(r"\d", "0", time[0])),
    (r"\[\d+\]:| \d+ (?=\S+ - )", " PID "),
    (r"x{100,}", lambda text: f"x*{len(text[0])}"),
]


def unpack(stream: BinaryIO) -> Any:  # noqa: ANN401
    """Reads one value of MessagePack."""

    def number(size: int) -> int:
        return int.from_bytes(stream.read(size))

    kind = number(1)
    if kind >> 4 == 8:
        return {unpack(stream): unpack(stream) for _ in range(kind & 15)}
    if kind >> 4 == 9:
        return [unpack(stream) for _ in range(kind & 15)]
    if kind >> 5 == 5 or 0xD9 <= kind <= 0xDB:
        return stream.read(kind & 31 if kind < 0xD9 else number(1 << kind - 0xD9)).decode()
    if kind in (0xCE, 0xD2):
        return f"seconds of {len(str(number(4)))} digits"
    if kind == 0xD7:
        return f"extension {number(1)}: seconds of {len(str(number(4)))} digits, fraction {number(4) < 10**9}"
    raise ValueError(f"unknown type {kind:#x}")


def read_message(protocol: str, stream: io.BufferedReader, connection: socket.socket) -> str:
    if protocol == "journald":
        return json.dumps(dict(line.split("=", 1) for line in stream.read().decode().splitlines()))
    if protocol == "syslog":
        line = stream.readline().decode()
        length, _, rest = line.partition(" ")
        return repr(f"LENGTH {rest}" if length == str(len(rest)) else line)

    tag, time, record, options = unpack(stream)
    if chunk := options.get("chunk"):
        connection.sendall(b"\x81\xa3ack\xd9" + bytes([len(chunk)]) + chunk.encode())
    return json.dumps({"tag": tag, "time": time, "record": record, "options": list(options)})


def show(protocol: str, stream: io.BufferedReader, connection: socket.socket) -> None:
    while stream.peek():
        text = read_message(protocol, stream, connection)
        for pattern, replacement in VARIABLES:
            text = re.sub(pattern, replacement, text)
        print(text, flush=True)


def main(protocol: str, transport: str, address: str) -> None:
    if transport == "unixgram":
        server = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        Path(address).unlink(missing_ok=True)
        server.bind(address)
    elif transport == "udp":
        server = socket.socket(type=socket.SOCK_DGRAM)
        server.bind(("127.0.0.1", int(address)))
    else:
        server = socket.create_server(("127.0.0.1", int(address)))
    if transport == "tls":
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile="tls.crt")
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_cert_chain("tls.crt", "tls.key")
        server = context.wrap_socket(server, server_side=True)
    Path("listening").touch()

    while server.type == socket.SOCK_DGRAM:
        show(protocol, io.BufferedReader(io.BytesIO(server.recv(1 << 16))), server)
    while True:
        try:
            with server.accept()[0] as connection, connection.makefile("rb") as stream:
                show(protocol, stream, connection)
        except OSError as error:
            print(error, file=sys.stderr)


if __name__ == "__main__":
    main(*sys.argv[1:])
