"""Starts processes, and counts what they and all other processes of this PID namespace use."""

import ctypes
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36
TICK_MS = 1000 / os.sysconf("SC_CLK_TCK")
# The machine is idle once it takes less CPU time than this in one interval.
IDLE_MS = 0.5
IDLE_INTERVAL_SECONDS = 0.015
WAIT_SECONDS_MAX = 300


@dataclass
class Cost:
    """What one run of an operation has used. The server includes its shims, monitors and containers."""

    client_ms: float = 0
    server_ms: float = 0
    bytes_read: int = 0
    client_kib: int = 0
    server_kib: int = 0

    @property
    def total_ms(self) -> float:
        return self.client_ms + self.server_ms


def wait_until(what: str, is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}")
        time.sleep(0.1)


def bytes_read(process: str) -> int:
    return int(Path(f"/proc/{process}/io").read_text().split()[1])


class Meter:
    def __init__(self) -> None:
        # Daemons become children of this process, which so learns what they have used when they end.
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        self.ended_ms = 0.0

    def spawn(self, words: list[str], environment: dict[str, str], stdin: str, stdout: str, stderr: str) -> int:
        write = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
        streams = enumerate([(stdin, os.O_RDONLY), (stdout, write), (stderr, write)])
        actions = [(os.POSIX_SPAWN_OPEN, number, path, flags, 0o600) for number, (path, flags) in streams]
        return os.posix_spawnp(words[0], words, os.environ | environment, file_actions=actions)

    def wait(self, pid: int) -> tuple[int, float]:
        """Returns the exit code and the CPU time of a child. Reaps the other children that end meanwhile."""
        while True:
            ended, status, milliseconds = self.reap(0)
            if ended == pid:
                return os.waitstatus_to_exitcode(status), milliseconds

    def reap(self, flags: int) -> tuple[int, int, float]:
        pid, status, usage = os.wait4(-1, flags)
        milliseconds = 1000 * (usage.ru_utime + usage.ru_stime) if pid else 0
        self.ended_ms += milliseconds
        return pid, status, milliseconds

    def others(self) -> list[str]:
        return [name for name in os.listdir("/proc") if name.isdigit() and int(name) != os.getpid()]

    def cpu_ms(self) -> float:
        """Returns the CPU time of all other processes, including those that have ended."""
        while self.reap(os.WNOHANG)[0]:
            pass
        total = self.ended_ms
        for pid in self.others():
            try:
                # The ID of the process's clock, which is exact. The times of its ended children are in ticks.
                own = time.clock_gettime((~int(pid) << 3) | 2)
                fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
            except OSError:
                continue
            total += 1000 * own + TICK_MS * (int(fields[13]) + int(fields[14]))
        return total

    def bytes_read(self) -> int:
        """Returns what all other processes have read from files and pipes, including those that have ended."""
        total = bytes_read("self") - bytes_read("thread-self")
        for pid in self.others():
            try:
                total += bytes_read(pid)
            except OSError:
                continue
        return total

    def settle(self) -> float:
        """Waits for the work that a request has caused, and returns the CPU time of all other processes."""
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        before = self.cpu_ms()
        while time.monotonic() < deadline:
            time.sleep(IDLE_INTERVAL_SECONDS)
            now = self.cpu_ms()
            if now - before < IDLE_MS:
                return now
            before = now
        raise TimeoutError("the machine does not become idle")

    def measure(self, server: int, work: Callable[[], Cost]) -> Cost:
        """Adds the server's part to the cost that `work` returns for the client."""
        cpu_before = self.settle()
        read_before = self.bytes_read()
        # Resets the peak of its memory.
        Path(f"/proc/{server}/clear_refs").write_text("5")

        cost = work()
        cost.server_ms = max(0, self.settle() - cpu_before - cost.client_ms)
        cost.bytes_read = max(0, self.bytes_read() - read_before)
        cost.server_kib = int(Path(f"/proc/{server}/status").read_text().partition("VmHWM:")[2].split()[0])
        return cost
