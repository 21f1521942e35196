"""A cluster on this machine, as its user sees it: through the command and a kubeconfig."""

import base64
import http.client
import json
import re
import ssl
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

Object = dict[str, Any]
DATA = Path("data").absolute()
KUBECONFIG = Path("kubeconfig").absolute()
LOG = Path("coracle.log")
START_SECONDS_MAX = 180


class Failure(Exception):
    """Something that a user tries does not work."""


def within(seconds: float, attempt: Callable[[], object]) -> None:
    """Repeats an attempt until it raises no Failure, and raises the last one after that time."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            attempt()
            return
        except Failure:
            if time.monotonic() > deadline:
                raise
            time.sleep(1)


def exchange(connection: http.client.HTTPConnection, method: str, path: str, body: str | None, host: str) -> str:
    try:
        connection.request(method, path, body, {"Content-Type": "application/json", "Host": host})
        response = connection.getresponse()
        text = response.read().decode(errors="replace")
    except (OSError, http.client.HTTPException) as error:
        raise Failure(f"{method} {host}{path}: {error!r}") from error
    finally:
        connection.close()

    if response.status >= 300:
        raise Failure(f"{method} {host}{path}: {response.status} {text[:300]}")
    return text


class Cluster:
    def __init__(self, binary: str) -> None:
        self.binary = binary
        self.start()

        config = KUBECONFIG.read_text()
        pem = {name: base64.b64decode(data).decode() for name, data in re.findall(r"([a-z-]+)-data: (\S+)", config)}
        Path("user.pem").write_text(pem["client-certificate"] + pem["client-key"])
        self.tls = ssl.create_default_context(cadata=pem["certificate-authority"])
        self.tls.load_cert_chain("user.pem")
        self.server = re.findall(r"server: https://(\S+)", config)[0]

    def start(self) -> None:
        command = [self.binary, "up", "--data-dir", DATA, "--kubeconfig", KUBECONFIG, "--resolv-conf="]
        with LOG.open("w") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

        deadline = time.monotonic() + START_SECONDS_MAX
        while "Ready after" not in LOG.read_text():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise Failure(f"it does not start: {LOG.read_text()[-600:]}")
            time.sleep(0.5)

    def restart(self) -> None:
        self.process.kill()
        self.process.wait()
        self.start()

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [self.binary, *arguments, "--data-dir", DATA]
        try:
            return subprocess.run(command, capture_output=True, text=True, timeout=120)
        except subprocess.TimeoutExpired as error:
            raise Failure(f"coracle {arguments[0]} hangs") from error

    def call(self, method: str, path: str, body: Object | None = None) -> Object:
        connection = http.client.HTTPSConnection(self.server, context=self.tls, timeout=20)
        return json.loads(exchange(connection, method, path, json.dumps(body) if body else None, self.server))

    def create(self, plural: str, name: str, fields: Object) -> None:
        root = {"ingresses": "/apis/networking.k8s.io/v1", "replicasets": "/apis/apps/v1"}.get(plural, "/api/v1")
        metadata = {"name": name, "labels": {"app": name}}
        self.call("POST", f"{root}/namespaces/default/{plural}", {"metadata": metadata, **fields})
