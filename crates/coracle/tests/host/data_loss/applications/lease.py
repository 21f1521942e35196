"""Creates a file, and holds a write lease on it for some seconds, or else until standard input ends."""

import fcntl
import signal
import sys
import time

signal.signal(signal.SIGIO, signal.SIG_IGN)
with open(sys.argv[1], "w") as file:
    print("rows", file=file, flush=True)
    fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    print("held", flush=True)
    if len(sys.argv) > 2:
        time.sleep(float(sys.argv[2]))
    else:
        sys.stdin.read()
