"""Network namespaces behind a router of their own, in which packets can be dropped.

Packets are dropped in one direction or in both. Only addresses and links made here are used: the
machine's own network is neither reached nor changed.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import StrEnum
from pathlib import Path

import psutil

from raytx.orchestrator.errors import DefiniteError, ErrorCode

_SUBNET = "10.231"


class Drop(StrEnum):
    """Which packets of a namespace are dropped."""

    # Those that it would receive
    TO = "to"
    # Those that it sends
    FROM = "from"
    BOTH = "both"


class Network:
    """Namespaces 0, 1, ... on a router; use `network`.

    Args:
        name: prefix of the namespaces' names, unique on the machine, at most 8 characters.
        size: number of namespaces besides the router.
    """

    def __init__(self, name: str, size: int) -> None:
        self._name, self._size = name, size
        self._dropped: dict[int, Drop] = {}

    def ip(self, index: int) -> str:
        """Return the address of a namespace."""
        return f"{_SUBNET}.{index}.2"

    def command(self, index: int) -> tuple[str, ...]:
        """Return the prefix that runs a command in that namespace."""
        return ("ip", "netns", "exec", self._space(index))

    def drop(self, index: int, drop: Drop) -> None:
        """Drop the namespace's packets silently in the router."""
        self._dropped[index] = drop
        if drop in (Drop.TO, Drop.BOTH):
            self._in_router("route", "add", "blackhole", f"{self.ip(index)}/32")
        if drop in (Drop.FROM, Drop.BOTH):
            self._in_router("rule", "add", "from", f"{self.ip(index)}/32", "blackhole")

    def restore(self, index: int) -> None:
        """Forward the namespace's packets again; does nothing if they are forwarded."""
        drop = self._dropped.pop(index, None)
        if drop in (Drop.TO, Drop.BOTH):
            self._in_router("route", "del", "blackhole", f"{self.ip(index)}/32")
        if drop in (Drop.FROM, Drop.BOTH):
            self._in_router("rule", "del", "from", f"{self.ip(index)}/32", "blackhole")

    def make(self) -> None:
        """Make the namespaces and links.

        Raises:
            DefiniteError: E_CONFIG: this user may not do so, or iproute2 is missing.
        """
        router = self._space(None)
        _ip("netns", "add", router)
        _run([*self._router(), "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"])
        self._in_router("link", "set", "lo", "up")
        for index in range(self._size):
            space, near, far = self._space(index), f"{self._name}r{index}", f"{self._name}e{index}"
            _ip("netns", "add", space)
            _ip(
                "link",
                "add",
                near,
                "netns",
                router,
                "type",
                "veth",
                "peer",
                "name",
                far,
                "netns",
                space,
            )
            self._in_router("addr", "add", f"{_SUBNET}.{index}.1/24", "dev", near)
            self._in_router("link", "set", near, "up")
            within = ("-n", space)
            _ip(*within, "link", "set", "lo", "up")
            _ip(*within, "addr", "add", f"{self.ip(index)}/24", "dev", far)
            _ip(*within, "link", "set", far, "up")
            _ip(*within, "route", "add", "default", "via", f"{_SUBNET}.{index}.1")

    def remove(self) -> None:
        """Remove the namespaces; their links are removed with them."""
        for index in (*range(self._size), None):
            subprocess.run(  # noqa: S603
                ["ip", "netns", "del", self._space(index)],  # noqa: S607
                capture_output=True,
                check=False,
            )

    def _space(self, index: int | None) -> str:
        return f"{self._name}-{'router' if index is None else index}"

    def _router(self) -> tuple[str, ...]:
        return ("ip", "netns", "exec", self._space(None))

    def _in_router(self, *arguments: str) -> None:
        _ip("-n", self._space(None), *arguments)


@contextmanager
def network(name: str, size: int) -> Iterator[Network]:
    """Make a network for the time of the context.

    Raises:
        DefiniteError: E_CONFIG: it cannot be made here.
    """
    made = Network(name, size)
    try:
        made.make()
        yield made
    finally:
        made.remove()


def _ip(*arguments: str) -> None:
    _run(["ip", *arguments])


def _run(command: Sequence[str]) -> None:
    try:
        ended = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - fixed commands
    except FileNotFoundError:
        raise DefiniteError(
            ErrorCode.CONFIG, "partitions need the command ip: install iproute2"
        ) from None
    if ended.returncode:
        raise DefiniteError(
            ErrorCode.CONFIG,
            f"no network can be made here ({' '.join(command)}: {ended.stderr.strip()}): "
            "run it as root",
        )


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
