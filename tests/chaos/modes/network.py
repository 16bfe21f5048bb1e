"""Network namespaces for the nodes of a Ray cluster, between which packets can be dropped."""

import subprocess
from contextlib import suppress
from enum import StrEnum
from typing import Self

from raytx.errors import DefiniteError, config_error


class Drop(StrEnum):
    """Which packets are dropped: those to a namespace, those from it, or both."""

    TO = "to"
    FROM = "from"
    BOTH = "both"


class Network:
    """Network namespaces 0, 1, ... behind a router that can drop packets, for a `with` block.

    The host's own network is neither reachable nor modified. `name` must be unique on the host and
    at most 8 characters long. Raises E_CONFIG if namespaces cannot be created.
    """

    _SUBNET = "10.231"

    def __init__(self, name: str, size: int) -> None:
        self._name = name
        self._size = size
        self._router = f"{name}-router"
        self._dropped: dict[int, Drop] = {}

    def __enter__(self) -> Self:
        try:
            _ip(f"netns add {self._router}")
            _ip(f"netns exec {self._router} sh -c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
            _ip(f"-n {self._router} link set lo up")
            for index in range(self._size):
                self._connect(index)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        # The links are removed with their namespaces.
        for space in (*range(self._size), "router"):
            with suppress(DefiniteError):
                _ip(f"netns del {self._name}-{space}")

    def ip(self, index: int) -> str:
        return f"{self._SUBNET}.{index}.2"

    def command(self, index: int) -> tuple[str, ...]:
        return ("ip", "netns", "exec", f"{self._name}-{index}")

    def drop(self, index: int, drop: Drop) -> None:
        self._dropped[index] = drop
        self._blackhole("add", index, drop)

    def restore(self, index: int) -> None:
        if index in self._dropped:
            self._blackhole("del", index, self._dropped.pop(index))

    def _blackhole(self, action: str, index: int, drop: Drop) -> None:
        if drop is not Drop.FROM:
            _ip(f"-n {self._router} route {action} blackhole {self.ip(index)}/32")
        if drop is not Drop.TO:
            _ip(f"-n {self._router} rule {action} from {self.ip(index)}/32 blackhole")

    def _connect(self, index: int) -> None:
        router = self._router
        gateway = f"{self._SUBNET}.{index}.1"
        space, near, far = (f"{self._name}{part}{index}" for part in "-re")
        _ip(f"netns add {space}")
        _ip(f"link add {near} netns {router} type veth peer name {far} netns {space}")
        _ip(f"-n {router} addr add {gateway}/24 dev {near}")
        _ip(f"-n {router} link set {near} up")
        _ip(f"-n {space} link set lo up")
        _ip(f"-n {space} addr add {self.ip(index)}/24 dev {far}")
        _ip(f"-n {space} link set {far} up")
        _ip(f"-n {space} route add default via {gateway}")


def _ip(words: str, *more: str) -> None:
    command = ["ip", *words.split(), *more]
    try:
        ended = subprocess.run(command, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        message = "partitions need the `ip` command: install iproute2"
        raise config_error(message) from None
    if ended.returncode:
        raise config_error(
            f"cannot create the network ({' '.join(command)}: {ended.stderr.strip()}): run as root"
        )
