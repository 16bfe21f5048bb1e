"""Simulated machines: Linux namespaces whose processes, host name, boot id and disk are their own.

They share the loopback interface, on which each has an address, and the installed programs.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from raytx.orchestrator.errors import DefiniteError, ErrorCode

if TYPE_CHECKING:
    from collections.abc import Mapping

_NAMESPACES = ("--mount", "--pid", "--uts")
# The first process of a machine; the kernel kills all others when it ends
_BOOT = """set -e
mount -t tmpfs -o mode=700 tmpfs "$1"
cat /proc/sys/kernel/random/uuid > "$1/boot_id"
mount --bind "$1/boot_id" /proc/sys/kernel/random/boot_id
hostname "$2"
echo ready
read -r _"""


class SimulatedMachine:
    """A machine that has just booted with an empty disk; it ends with this process at the latest.

    Args:
        ip: its address on the loopback interface, and its host name.
        disk: a directory with a short path; each machine sees other files in it.

    Attributes:
        home: that directory as this process reaches it.

    Raises:
        DefiniteError: E_CONFIG, this user may not create namespaces.
    """

    def __init__(self, ip: str, disk: Path) -> None:
        self.ip, self.disk = ip, disk
        user = ["--map-root-user"] if os.geteuid() else []
        unshare = ["env", "unshare", *user, *_NAMESPACES, "--kill-child", "--mount-proc"]
        self._process = subprocess.Popen(  # noqa: S603 - a fixed script
            [*unshare, "bash", "-c", _BOOT, "boot", str(disk), ip],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        assert self._process.stdout is not None
        if (answer := self._process.stdout.readline().strip()) != "ready":
            self._process.communicate()
            raise DefiniteError(
                ErrorCode.CONFIG,
                f"no machine can be simulated here ({answer}): install util-linux, and run it as "
                "root or allow user namespaces",
            )
        (self._first,) = psutil.Process(self._process.pid).children()
        self.home = Path(f"/proc/{self._first.pid}/root{disk}")

    def command(self) -> tuple[str, ...]:
        """Return the prefix that runs a command on this machine, in its home directory."""
        user = ["--user", "--preserve-credentials"] if os.geteuid() else []
        homes = (f"HOME={self.disk}", f"TMPDIR={self.disk}", f"XDG_STATE_HOME={self.disk}/state")
        enter = ("nsenter", f"--target={self._first.pid}", *user, *_NAMESPACES)
        return (*enter, "env", f"--chdir={self.disk}", *homes)

    def run(self, *words: str, environment: Mapping[str, str]) -> subprocess.CompletedProcess[str]:
        """Run a command to its end."""
        return subprocess.run(  # noqa: S603 - the caller's own command
            [*self.command(), *words], env=environment, capture_output=True, text=True, check=False
        )

    def kill(self) -> None:
        """Send SIGKILL to all its processes at once; its disk is lost. Harmless when repeated."""
        if self._process.returncode is None:
            self._first.kill()
            self._process.communicate()
