"""Creates a file, and holds a write lease on it until standard input ends."""

import fcntl
import signal
import sys

signal.signal(signal.SIGIO, signal.SIG_IGN)
with open(sys.argv[1], "w") as file:
    print("rows", file=file, flush=True)
    fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    print("held", flush=True)
    sys.stdin.read()
