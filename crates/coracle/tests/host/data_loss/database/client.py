"""Writes to every PostgreSQL server that accepts it, and watches for a second primary.

It finds the servers by their sockets, so it also reaches those of pods that the API no longer knows.
"""

import argparse
import contextlib
import pathlib
import sys
import threading
import time
import uuid

import psycopg2

PAUSE_SECONDS = 0.2
# Ends the process if its test does not.
ROUNDS_MAX = 36_000


class Session:
    """One connection to each server, which is opened again after an error."""

    def __init__(self) -> None:
        self.connections: dict[str, psycopg2.extensions.connection] = {}

    def run(self, server: str, statement: str) -> list[tuple] | None:
        """Returns the rows, or None if the statement has failed."""
        with contextlib.suppress(psycopg2.Error):
            if server not in self.connections:
                # The absolute path may be too long for a socket.
                self.connections[server] = psycopg2.connect(host=f"/proc/self/cwd/{server}", user="postgres")
                self.connections[server].autocommit = True
            cursor = self.connections[server].cursor()
            cursor.execute(statement)
            return cursor.fetchall()

        self.connections.pop(server, None)
        return None

    def is_primary(self, server: str) -> bool:
        return self.run(server, "select pg_is_in_recovery()") == [(False,)]

    def primaries(self) -> list[str]:
        return [str(path) for path in pathlib.Path("sockets").iterdir() if self.is_primary(str(path))]


def append(file: str, line: str) -> None:
    with open(file, "a") as output:
        print(line, file=output)


def write() -> None:
    session = Session()
    for _ in range(ROUNDS_MAX):
        for server in session.primaries():
            row = uuid.uuid4().hex
            insert = f"create table if not exists orders (id text); insert into orders values ('{row}') returning id"
            if session.run(server, insert):
                append("acknowledged", row)
        time.sleep(PAUSE_SECONDS)


def watch() -> None:
    session = Session()
    for _ in range(ROUNDS_MAX):
        primaries = session.primaries()
        # Asking the first again rules out a switchover between the two queries.
        if len(primaries) > 1 and session.is_primary(primaries[0]):
            append("second-primary", " ".join(primaries))
        time.sleep(PAUSE_SECONDS)


def count_lost() -> int:
    expected = set(pathlib.Path("acknowledged").read_text().split())
    session = Session()
    for server in session.primaries():
        rows = session.run(server, "select id from orders")
        if rows is not None:
            return len(expected - {row for (row,) in rows})
    sys.exit("no primary responds")


parser = argparse.ArgumentParser()
parser.add_argument("command", choices=["run", "count-lost"])
if parser.parse_args().command == "run":
    threading.Thread(target=write, daemon=True).start()
    watch()
else:
    print(count_lost())
