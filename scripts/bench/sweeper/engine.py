"""A machine with Coracle's engine or with dockerd."""

import http.client
import json
import shlex
import socket
from pathlib import Path

from .coverage import command_of
from .machine import LINE, ROOT, Machine, archive
from .meter import Cost, wait_until
from .operations import create, is_route

SOCKET = "/run/sweep.sock"


class Engine(Machine):
    INPUTS = ("containers", "images", "volumes", "files", "written", "lines")

    def start(self) -> None:
        self.environment |= {"DOCKER_HOST": f"unix://{SOCKET}", "DOCKER_BUILDKIT": "0"}
        Path(SOCKET).unlink(missing_ok=True)
        if self.is_peer:
            # Neither engine passes the other's rules.
            self.serve(["unshare", "--net", str(ROOT / "scripts/dockerd"), "dockerd", SOCKET])
        else:
            self.serve([self.coracle, "system", "service", "--data-dir", "data", SOCKET])
        wait_until("the engine", self.responds)
        if self.is_peer:
            self.server = int(Path("/run/docker.pid").read_text())

        Path("context").mkdir()
        Path("context/Dockerfile").write_text("FROM base\nCOPY Dockerfile /\n")
        Path("context.tar").write_bytes(archive({"Dockerfile": Path("context/Dockerfile").read_bytes()}))
        Path("one.tar").write_bytes(archive({"file": b"text"}))
        self.run_all(self.content())
        Path("saved.tar").write_bytes(self.request("GET /images/tree/get"))

    def content(self) -> tuple[str, ...]:
        steps = [f"POST /images/create?fromSrc=-&repo={name} <{name}.tar" for name in ("base", "tree")]
        for index in range(self.sizes["images"]):
            Path(f"{index}.tar").write_bytes(archive({f"file{index}": b"text"}))
            steps.append(f"POST /images/create?fromSrc=-&repo=image{index} <{index}.tar")
        steps += [f'POST /volumes/create {{"Name": "volume{index}"}}' for index in range(self.sizes["volumes"])]
        mount = {"Binds": ["volume0:/data"]}
        steps += [create(f"idle{index}", Image="tree", HostConfig=mount) for index in range(self.sizes["containers"])]

        ports = {"PortBindings": {"80/tcp": [{"HostPort": "8080"}]}}
        log = {"LogConfig": {"Type": "json-file", "Config": {"max-size": "100g"}}, "NetworkMode": "none"}
        talk = ["sh", "-c", f"yes {LINE} | head -n {self.sizes['lines']}"]
        return (
            *steps,
            'POST /networks/create {"Name": "net"}',
            create("box", Image="tree", Tty=True, ExposedPorts={"80/tcp": {}}, HostConfig=ports),
            "POST /containers/box/start",
            "PUT /containers/box/archive?path=/bin <written.tar",
            create("talker", Cmd=talk, HostConfig=log),
            "POST /containers/talker/start",
            "POST /containers/talker/wait",
        )

    def responds(self) -> bool:
        try:
            return self.request("GET /_ping") == b"OK"
        except OSError:
            return False

    def peer_name(self) -> str:
        return "dockerd " + json.loads(self.request("GET /version"))["Version"].partition("+")[0]

    def run(self, step: str, codes: tuple[int, ...] = (0,)) -> Cost:
        if is_route(step):
            self.request(step)
            return Cost()

        words = shlex.split(step)
        if self.is_peer:
            return self.execute([str(ROOT / "target/docker-cli/usr/bin/docker"), *words], codes)
        length = len(command_of(self.coracle, words))
        return self.execute([self.coracle, *words[:length], "--data-dir", "data", *words[length:]], codes)

    def request(self, step: str) -> bytes:
        """Sends `METHOD PATH`, with JSON or `<FILE` after it. An ID in the response becomes `$id`."""
        method, path, body = [*step.split(" ", 2), ""][:3]
        is_file = body.startswith("<")
        content = Path(body[1:]).read_bytes() if is_file else body.encode()
        headers = {"Content-Type": "application/x-tar" if is_file else "application/json"}

        connection = http.client.HTTPConnection("engine")
        with socket.socket(socket.AF_UNIX) as connection.sock:
            connection.sock.connect(SOCKET)
            connection.request(method, f"/v1.45{path}", content or None, headers)
            response = connection.getresponse()
            text = response.read()

        # A stream of progress reports its failure in the body.
        if response.status >= 300 or b'"errorDetail"' in text[-1000:]:
            raise RuntimeError(f"{method} {path}: {response.status} {text[-1000:]!r}")
        if response.status == 201 and b'"Id"' in text:
            self.values["id"] = json.loads(text)["Id"]
        return text
