"""What the generated machines share: their sizes, their directory, and how they run an operation."""

import contextlib
import io
import itertools
import os
import shlex
import shutil
import signal
import tarfile
from abc import ABC, abstractmethod
from pathlib import Path
from string import Template
from typing import Self

from .meter import Cost, Meter
from .operations import Operation

ROOT = Path(__file__).resolve().parents[3]
# The size of each input on the small machine, and what it counts.
SIZES = {
    "containers": (15, "containers"),
    "images": (10, "images"),
    "volumes": (15, "volumes"),
    "files": (300, "files in an image"),
    "written": (300, "files in a container"),
    "lines": (10_000, "lines"),
    "objects": (10, "applications"),
    "bytes": (20_000, "bytes in an object"),
}
LINE = "0" * 99


def size_of(name: str, scale: float) -> int:
    # The API limits the size of an object.
    return SIZES[name][0] if name == "bytes" else max(1, round(SIZES[name][0] * scale))


def archive(files: dict[str, bytes], has_shell: bool = False) -> bytes:
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
        if has_shell:
            tar.add(os.path.realpath(shutil.which("busybox") or "busybox"), "bin/busybox")
            for applet in "sh", "true", "sleep", "cat", "tar", "test", "yes", "head":
                link = tarfile.TarInfo(f"bin/{applet}")
                link.type = tarfile.SYMTYPE
                link.linkname = "busybox"
                tar.addfile(link)
    return output.getvalue()


def small_files(count: int) -> dict[str, bytes]:
    return {f"tree/{index // 100}/{index}": b"%100d" % index for index in range(count)}


class Machine(ABC):
    """A server with generated content. The working directory is its own while it runs."""

    INPUTS: tuple[str, ...]

    def __init__(self, coracle: Path, meter: Meter, scale: float, grown: str, is_peer: bool) -> None:
        self.coracle = str(coracle)
        self.meter = meter
        self.is_peer = is_peer
        self.sizes = {name: size_of(name, scale) * (10 if name == grown else 1) for name in SIZES}
        self.dir = Path("machine").absolute()
        self.environment = {"HOME": str(self.dir), "KUBECONFIG": str(self.dir / "kubeconfig")}
        self.numbers = itertools.count()
        # The values of `$NAME` in a step.
        self.values: dict[str, str] = {}
        self.started = 0
        self.server = 0

    @abstractmethod
    def start(self) -> None:
        """Starts the server, and generates its content."""

    @abstractmethod
    def run(self, step: str, codes: tuple[int, ...] = (0,)) -> Cost:
        """Runs one step, and returns the client's cost. Fails if the step does."""

    @abstractmethod
    def peer_name(self) -> str: ...

    def __enter__(self) -> Self:
        self.dir.mkdir()
        os.chdir(self.dir)
        try:
            self.write_files()
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        if self.started and Path(f"/proc/{self.started}").exists():
            os.kill(self.started, signal.SIGTERM)
            self.meter.wait(self.started)
        if Path("data").exists():
            self.execute([self.coracle, "reset", "--yes", "--keep-engine=false", "--data-dir", "data"])
        os.chdir(self.dir.parent)
        shutil.rmtree(self.dir)

    def write_files(self) -> None:
        Path("base.tar").write_bytes(archive({}, has_shell=True))
        Path("tree.tar").write_bytes(archive(small_files(self.sizes["files"]), has_shell=True))
        Path("lines").write_text(f"{LINE}\n" * self.sizes["lines"])
        written = small_files(self.sizes["written"])
        Path("written.tar").write_bytes(archive(written))
        for name, content in written.items():
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(name).write_bytes(content)

    def serve(self, words: list[str]) -> None:
        self.started = self.meter.spawn(words, self.environment, os.devnull, "server.out", "server.log")
        self.server = self.started

    def measure(self, operation: Operation) -> Cost:
        self.values["n"] = str(next(self.numbers))
        self.run_all(operation.before)
        step = Template(operation.step).substitute(self.values)
        try:
            cost = self.meter.measure(self.server, lambda: self.run(step, operation.codes))
        except RuntimeError:
            # What is left of this operation would make the next ones fail too.
            with contextlib.suppress(RuntimeError):
                self.run_all(operation.after)
            raise
        self.run_all(operation.after)
        return cost

    def run_all(self, steps: tuple[str, ...]) -> None:
        """Runs a step that begins with `each INPUT: ` once for every five of that input, which `$i` numbers."""
        for step in steps:
            count = 1
            if step.startswith("each "):
                name, _, step = step.removeprefix("each ").partition(": ")
                count = max(1, self.sizes[name] // 5)
            for index in range(count):
                self.run(Template(step).substitute(self.values, i=index))

    def execute(self, words: list[str], codes: tuple[int, ...] = (0,)) -> Cost:
        """Runs a program, whose last words may be `< FILE` and `> FILE`."""
        files = {"<": os.devnull, ">": os.devnull}
        while len(words) > 2 and words[-2] in files:
            files[words[-2]] = words[-1]
            words = words[:-2]

        # The peak memory of a direct child would include that of this process.
        timed = ["busybox", "time", "-f", "%M", "-o", "peak", *words]
        code, milliseconds = self.meter.wait(self.meter.spawn(timed, self.environment, files["<"], files[">"], "error"))
        if code not in codes:
            raise RuntimeError(f"`{shlex.join(words)}` exited with {code}: {Path('error').read_text()}")
        return Cost(client_ms=milliseconds, client_kib=int(Path("peak").read_text().split()[-1]))
