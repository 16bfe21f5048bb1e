"""Runs commands and replicas of a release beside the present source. It needs the git history."""

import http.client
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from raytx.deploy.record import poll
from raytx.loadgen.chaos.ray_cluster import free_port
from tests.signals import send_signal

# The commit and the version of the previous release.
PREVIOUS: Final = "1a25c19d"
PREVIOUS_VERSION: Final = "0.12.0"
# Stands for the working tree.
CURRENT: Final = "current"
PATIENCE_S: Final = 120.0
_ROOT: Final = Path(__file__).parents[1]
_HOST: Final = "127.0.0.1"


class ReleaseReplica(NamedTuple):
    process: subprocess.Popen[bytes]
    log: Path
    port: int

    def role(self) -> str:
        """Return the answer of `/ready`, or raise `ChildProcessError` if the replica has exited."""
        if self.process.poll() is not None:
            raise ChildProcessError(self.log.read_text())
        with suppress(OSError), closing(http.client.HTTPConnection(_HOST, self.port, 10)) as page:
            page.request("GET", "/ready")
            return page.getresponse().read().decode().strip()
        return "starting"

    def await_role(self, *roles: str) -> None:
        if poll(self.role, roles.__contains__, PATIENCE_S) not in roles:
            raise TimeoutError(self.log.read_text())

    def stop(self) -> int:
        return _stop(self.process)


class ReleaseSite(ExitStack):
    """The processes of one deployment, which end with the `with` block.

    `app` is an attribute of `module`, a file that imports nothing else from this repository.
    Sites may share a `folder`, and the releases that were unpacked there.
    """

    _numbers = count()

    def __init__(self, folder: Path, data: str, module: Path, app: str = "app") -> None:
        super().__init__()
        self.data = data
        self.app_path = f"{module.stem}:{app}"
        self._folder = folder
        self.code = folder / "app"
        self.code.mkdir(exist_ok=True)
        shutil.copy(module, self.code)

    def raytx(self, release: str, *words: str) -> str:
        """Run a command and return its output, or raise `ChildProcessError` if it fails."""
        process, log = self._spawn(release, words)
        if process.wait(PATIENCE_S):
            raise ChildProcessError(log.read_text())
        return log.read_text()

    def start(self, release: str, *options: str) -> ReleaseReplica:
        port = free_port(_HOST)
        words = ["up", "--foreground", "--app", self.app_path, "--listen", f"{_HOST}:{port}"]
        home = self._folder / f"machine-{next(self._numbers)}"
        process, log = self._spawn(release, [*words, *options], XDG_STATE_HOME=str(home))
        return ReleaseReplica(process, log, port)

    def add(self, *releases: str) -> list[ReleaseReplica]:
        """Start replicas at the same time, and wait until all are ready."""
        replicas = [self.start(release) for release in releases]
        for replica in replicas:
            replica.await_role("active", "standby")
        return replicas

    def _spawn(
        self, release: str, words: Sequence[str], **variables: str
    ) -> tuple[subprocess.Popen[bytes], Path]:
        log = self._folder / f"{next(self._numbers)}-{release}-{words[0]}.log"
        tree = source_of(release, self._folder)
        with log.open("wb") as output:
            process = subprocess.Popen(
                [sys.executable, "-m", "raytx.cli.main", *words],
                env=os.environ | {"PYTHONPATH": str(tree), "RAYTX_DATA": self.data} | variables,
                cwd=self.code,
                stdout=output,
                stderr=output,
            )
        self.callback(_stop, process)
        return process, log


def source_of(release: str, folder: Path) -> Path:
    """Return the source tree of a release, which is unpacked into `folder` if necessary."""
    if release == CURRENT:
        return _ROOT
    tree = folder / release
    if not tree.exists():
        tree.mkdir()
        packed = subprocess.check_output(["git", "archive", release], cwd=_ROOT)
        subprocess.run(["tar", "-x"], cwd=tree, input=packed, check=True)
    return tree


def _stop(process: subprocess.Popen[bytes]) -> int:
    send_signal(process, signal.SIGTERM)
    return process.wait(PATIENCE_S)
