"""A client of one API server on the loopback address."""

import http.client
import json
import re
import ssl
from dataclasses import dataclass

from values import Json, Object

VERBS = {
    "get": ("GET", "json"),
    "create": ("POST", "json"),
    "update": ("PUT", "json"),
    "delete": ("DELETE", "json"),
    "merge": ("PATCH", "merge-patch+json"),
    "strategic": ("PATCH", "strategic-merge-patch+json"),
    "apply": ("PATCH", "apply-patch+yaml"),
}
VERDICT = re.compile(r"""\w*[Pp]olicy '\S+' with binding '\S+'(?: denied request)?: (?:failed expression: )?[^:"\n]*""")


@dataclass
class Answer:
    code: int
    body: Object
    warnings: str = ""

    @property
    def accepted(self) -> bool:
        return self.code < 300

    def verdicts(self) -> list[str]:
        """Returns what admission policies have denied or warned about, without the details of an error."""
        texts = f"{self.warnings}\n{'' if self.accepted else self.body.get('message')}"
        return VERDICT.findall(texts)

    def fields(self) -> list[str]:
        """Returns the fields that a refusal names. A field that an apply could not take comes with its manager."""
        causes = self.body.get("details", {}).get("causes", [])
        if self.code == 409:
            return sorted({f"{cause.get('field')} {cause['message']}" for cause in causes})
        return sorted({cause["field"] for cause in causes if "field" in cause})


class Server:
    def __init__(self, port: int, token: str) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        self.connection = http.client.HTTPSConnection("127.0.0.1", port, context=context, timeout=120)
        self.headers = {"Authorization": f"Bearer {token}", "Accept": "application/json", "User-Agent": "oracle"}

    def send(self, verb: str, path: str, body: Json = None) -> Answer:
        self.start(verb, path, body)
        return self.finish()

    def start(self, verb: str, path: str, body: Json = None) -> None:
        method, media = VERBS[verb]
        # Upstream compares embedded JSON byte by byte, so this writes it as Go does.
        text = json.dumps(body, separators=(",", ":"), sort_keys=True, ensure_ascii=False)
        headers = self.headers | {"Content-Type": f"application/{media}"}
        self.connection.request(method, path, None if body is None else text.encode(), headers)

    def finish(self) -> Answer:
        try:
            response = self.connection.getresponse()
            return Answer(response.status, json.loads(response.read()), response.getheader("Warning", ""))
        except (ConnectionError, http.client.HTTPException) as error:
            # Upstream closes the connection when a handler panics.
            self.connection.close()
            return Answer(599, {"message": repr(error)})


def send_to_all(servers: list[Server], verb: str, path: str, bodies: list[Json] | None = None) -> list[Answer]:
    """Lets the servers work at the same time, each on its own body."""
    for index, server in enumerate(servers):
        server.start(verb, path, bodies[index] if bodies else None)
    return [server.finish() for server in servers]
