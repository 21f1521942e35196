"""Follows a pod's log until the API server refuses, prints the refusal, and then runs a command.

usage: follow_logs.py TOKEN POD COMMAND...

The connections are opened one at a time. A client that opens hundreds at once on a busy machine misses the deadline of
their TLS handshakes.
"""

import http.client
import ssl
import subprocess
import sys

CONNECTIONS_MAX = 300


def main(token: str, pod: str, command: list[str]) -> int:
    """Returns the exit code of the command, which runs while the logs are open."""
    context = ssl.create_default_context(cafile="data/pki/ca.crt")
    # Python 3.13 would demand key identifiers that other clients do not.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    path = f"/api/v1/namespaces/default/pods/{pod}/log?follow=true"
    held: list[tuple[http.client.HTTPSConnection, http.client.HTTPResponse]] = []
    while len(held) < CONNECTIONS_MAX:
        connection = http.client.HTTPSConnection(
            "127.0.0.1", 6443, context=context, timeout=180
        )
        connection.request("GET", path, headers={"Authorization": f"Bearer {token}"})
        response = connection.getresponse()
        if response.status != http.client.OK:
            print(
                f"{response.status} after {len(held)} logs: {response.read().decode()}",
                flush=True,
            )
            break
        held.append((connection, response))

    return subprocess.run(command, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2], sys.argv[3:]))
