"""Checks whether this machine can run a deployment; each check is a function of a `Machine`."""

from __future__ import annotations

import contextlib
import fcntl
import os
import resource
import shutil
import socket
import stat
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from itertools import islice
from pathlib import Path
from typing import IO

import psutil

from raytx.doctor import Diagnosis, Health, graded
from raytx.errors import RaytxError
from raytx.storage.sqlite.database import SQLITE_VERSION
from raytx.storage.sqlite.file_system import REMEDY, danger_of, file_system_of, is_unsafe
from raytx.storage.system import processor_count, require_ray_support, sync_file
from raytx.values.shell_words import shell_word

# The versions that pyproject.toml allows.
RAY_MIN = (2, 61)
RAY_BELOW = (2, 62)
# This version has json_each built in, and supports partial indexes and WITHOUT ROWID tables.
SQLITE_MIN = (3, 38, 0)
# The minimum free space. It covers the 24 MiB reserve of each database, the write-ahead logs and
# the log files.
FREE_BYTES_BAD = 256 << 20
FREE_BYTES_WARN = 2 << 30
FSYNC_MS_WARN = 20.0
FSYNC_MS_BAD = 1_000.0
# No disk completes a sync in 10 µs. If a sync is faster, the disk must have confirmed it before
# storing the data.
FSYNC_MS_UNREAL = 0.01
OPEN_FILES_BAD = 256
OPEN_FILES_WARN = 1_024
MEMORY_BYTES_BAD = 512 << 20
MEMORY_BYTES_WARN = 2 << 30
ONE_PROCESS_BYTES_BAD = 128 << 20
ONE_PROCESS_BYTES_WARN = 384 << 20
CLOCK_STEP_MS = 50.0
FUTURE_MS = 60_000
# The path limit of unix(7), minus the suffix that Ray adds.
SOCKET_DIRECTORY_MAX = 107 - 62 - len("/raytx-12345678")
DASHBOARD_PORT = 8265
VOLATILE = frozenset({"tmpfs", "ramfs", "devtmpfs"})
FSYNCS = 20
FSYNC_BYTES = 4_096
CLOCK_WATCH_S = 0.2


def examine(
    machine: Machine, *, with_ray: bool, with_files: bool = True, in_one_process: bool = False
) -> Iterator[Diagnosis]:
    """Run every check. A check that cannot run counts as failed.

    `with_ray` starts a Ray head, which takes seconds. `with_files` includes the checks for SQLite.
    Ray is not checked at all for a deployment `in_one_process`.
    """
    checks = [check for check in CHECKS if with_files or check not in OF_FILES]
    if in_one_process:
        checks = [check for check in checks if check not in OF_RAY]
        checks.append(memory_for_one_process)
    elif with_ray:
        checks += SLOW
    for check in checks:
        try:
            yield check(machine)
        except OSError as error:
            name = check.__name__.replace("_", " ")
            yield Diagnosis(name, Health.BAD, str(error), "check that this user has read access")


def ray(machine: Machine) -> Diagnosis:
    found = machine.package("ray")
    if found and RAY_MIN <= tuple(map(int, found.split(".")[:2])) < RAY_BELOW:
        return Diagnosis("ray", Health.OK, found)
    do = f"pip install 'ray[default]>={_dotted(RAY_MIN)},<{_dotted(RAY_BELOW)}'"
    return Diagnosis("ray", Health.BAD, found or "not installed", do)


def sqlite(machine: Machine) -> Diagnosis:
    health = Health.OK if machine.sqlite() >= SQLITE_MIN else Health.BAD
    do = f"use a Python whose SQLite is {_dotted(SQLITE_MIN)} or newer"
    return graded("sqlite", health, _dotted(machine.sqlite()), do)


def file_system(machine: Machine) -> Diagnosis:
    """Check that the disk is local, as locks and write-ahead logs require."""
    found = machine.file_system()
    report = partial(Diagnosis, "file system")
    if is_unsafe(found):
        do = (
            f"{REMEDY}; raytx refuses a new data directory here, and opens an existing one with a "
            "warning, for one machine"
        )
        return report(Health.BAD, f"{found}, {danger_of(found)}", do)
    if found in VOLATILE:
        do = (
            "use this location only for trials: acknowledged transactions do not survive a "
            "power cut here"
        )
        return report(Health.WARN, f"{found}, in memory", do)
    if found.startswith("overlay"):
        do = "mount a volume for the data directory, or it is deleted with the container"
        return report(Health.WARN, found, do)
    return report(Health.OK, found or "unknown")


def room(machine: Machine) -> Diagnosis:
    free = machine.free_bytes()
    health = _grade(free, FREE_BYTES_BAD, FREE_BYTES_WARN)
    do = "free up space: each database reserves 24 MiB, and history grows for the retention period"
    return graded("free space", health, f"{free / 2**30:.1f} GiB", do)


def fsync(machine: Machine) -> Diagnosis:
    """Check that fsync works, and time it, because every transaction waits for a sync."""
    report = partial(Diagnosis, "fsync")
    try:
        taken = machine.fsync_ms()
    except OSError as error:
        do = "use another disk: this one cannot make writes durable"
        return report(Health.BAD, f"refused: {error}", do)
    median = taken[len(taken) // 2]
    most = taken[-1]
    found = f"median {median:.2f} ms, longest {most:.1f} ms"
    if median > FSYNC_MS_BAD:
        do = (
            "use a faster disk: on this one the watchdog considers processes stuck and "
            "terminates them"
        )
        return report(Health.BAD, found, do)
    if median > FSYNC_MS_WARN:
        return report(Health.WARN, found, "use a faster disk: every transaction waits for fsyncs")
    if median < FSYNC_MS_UNREAL:
        do = (
            "use another disk: no real disk is this fast, so this one must be confirming "
            "writes before they are stored"
        )
        return report(Health.WARN, found, do)
    return report(Health.OK, found)


def locks(machine: Machine) -> Diagnosis:
    try:
        if machine.locks():
            return Diagnosis("locks", Health.OK, "flock excludes a second owner")
        found = "two processes can hold one flock"
    except OSError as error:
        found = f"no flock: {error}"
    return Diagnosis("locks", Health.BAD, found, "put the data directory on a local disk")


def permissions(machine: Machine) -> Diagnosis:
    """Check who can read the data directory, which contains raw inputs and Ray's token."""
    mode = machine.mode()
    data = machine.data
    report = partial(Diagnosis, "data directory")
    if not machine.is_directory():
        return report(Health.BAD, f"{data} is a file", "name a directory")
    if foreign := machine.not_mine():
        do = "run as that user, or chown the whole directory"
        return report(Health.BAD, f"{foreign[0]} is another user's", do)
    readable = machine.readable_by_others()
    if mode is None:
        return report(Health.OK, f"{data}, not created yet")
    if mode & 0o077 and readable:
        found = f"mode {mode:04o}, and others can read {readable[0]}"
        return report(Health.BAD, found, f"chmod -R go= {shell_word(data)}")
    if mode & 0o077:
        return report(Health.WARN, f"mode {mode:04o}", f"chmod 700 {shell_word(data)}")
    return report(Health.OK, str(data))


def clock(machine: Machine) -> Diagnosis:
    """Check the clock, which deadlines and retention depend on."""
    stepped_ms, passed_ms = machine.clock()
    newest_ms = machine.newest_ms()
    report = partial(Diagnosis, "clock")
    if passed_ms <= 0:
        do = "repair the machine's clock source"
        return report(Health.BAD, "the monotonic clock does not advance", do)
    if newest_ms is not None and newest_ms > machine.now_ms() + FUTURE_MS:
        ahead_s = (newest_ms - machine.now_ms()) // 1_000
        found = f"files of the data directory are {ahead_s} s in the future: the clock was set back"
        do = "correct the clock and keep it synchronized (chrony, systemd-timesyncd)"
        return report(Health.WARN, found, do)
    if abs(stepped_ms) > CLOCK_STEP_MS:
        do = "configure time synchronization to slew, not step (chrony, systemd-timesyncd)"
        return report(
            Health.WARN, f"the clock was stepped by {stepped_ms:.0f} ms during the check", do
        )
    return report(Health.OK, "it runs evenly")


def open_files(machine: Machine) -> Diagnosis:
    found = machine.open_files()
    health = _grade(found, OPEN_FILES_BAD, OPEN_FILES_WARN)
    return graded("open files", health, str(found), "ulimit -n 65536")


def memory(machine: Machine) -> Diagnosis:
    """Check the memory: Ray's head, the log, a shard and each service take 60 to 130 MB each."""
    found = machine.memory_bytes()
    health = _grade(found, MEMORY_BYTES_BAD, MEMORY_BYTES_WARN)
    do = "free up memory: a deployment of four services takes about 1.5 GB"
    return graded("memory", health, f"{found / 2**30:.1f} GiB available", do)


def memory_for_one_process(machine: Machine) -> Diagnosis:
    found = machine.memory_bytes()
    health = _grade(found, ONE_PROCESS_BYTES_BAD, ONE_PROCESS_BYTES_WARN)
    do = "free up memory: a deployment in one process takes up to 200 MB, and its checks as much"
    return graded("memory", health, f"{found / 2**30:.1f} GiB available", do)


def processors(machine: Machine) -> Diagnosis:
    found = machine.processors()
    do = "expect low throughput: the log, the shard and the services share one processor"
    return graded("processors", Health.OK if found > 1 else Health.WARN, str(found), do)


def ports(machine: Machine) -> Diagnosis:
    if refused := machine.listens(0):
        found = f"no process can listen on 127.0.0.1: {refused}"
        return Diagnosis("ports", Health.BAD, found, "allow it in the sandbox or firewall")
    if unresolved := machine.resolves():
        found = f"the host name does not resolve: {unresolved}"
        return Diagnosis("ports", Health.WARN, found, "add it to /etc/hosts")
    return Diagnosis("ports", Health.OK, "can listen on 127.0.0.1, and the host name resolves")


def dashboard(machine: Machine) -> Diagnosis:
    if refused := machine.listens(DASHBOARD_PORT):
        do = "no action is needed: raytx uses the next free port"
        return Diagnosis("dashboard", Health.WARN, f"port {DASHBOARD_PORT}: {refused}", do)
    return Diagnosis("dashboard", Health.OK, f"port {DASHBOARD_PORT} is free")


def sockets(machine: Machine) -> Diagnosis:
    """Check the directory of Ray's private sockets, whose path must be short."""
    place = machine.socket_directory()
    if len(place) <= SOCKET_DIRECTORY_MAX:
        return Diagnosis("sockets", Health.OK, place)
    found = f"{place} has {len(place)} characters, {SOCKET_DIRECTORY_MAX} fit"
    return Diagnosis("sockets", Health.BAD, found, "export TMPDIR=/tmp")


def authentication(machine: Machine) -> Diagnosis:
    """Check that Ray requires a token. Otherwise anyone who can connect can run code."""
    address = machine.variable("RAY_ADDRESS")
    mode = machine.variable("RAY_AUTH_MODE")
    if mode == "token" or not address:
        found = "by token" if mode else "a private head always asks for a token"
        return Diagnosis("authentication", Health.OK, found)
    found = f"RAY_ADDRESS is {address}, and RAY_AUTH_MODE is {mode or 'not set'}"
    do = "start that cluster with RAY_AUTH_MODE=token, or restrict access to its ports"
    return Diagnosis("authentication", Health.WARN, found, do)


def starts_ray(machine: Machine) -> Diagnosis:
    try:
        took_s = machine.starts_ray()
    except RaytxError as error:
        do = "read Ray's own logs, and try `ray start --head` by hand"
        return Diagnosis("Ray starts", Health.BAD, error.message, do)
    return Diagnosis("Ray starts", Health.OK, f"{took_s:.1f} s, with its own token")


CHECKS: tuple[Callable[[Machine], Diagnosis], ...] = (
    ray,
    sqlite,
    permissions,
    file_system,
    room,
    fsync,
    locks,
    clock,
    open_files,
    memory,
    processors,
    ports,
    dashboard,
    sockets,
    authentication,
)
OF_FILES = frozenset({sqlite, file_system, room, fsync, locks})
OF_RAY = frozenset({ray, memory, processors, dashboard, sockets, authentication})
SLOW: tuple[Callable[[Machine], Diagnosis], ...] = (starts_ray,)


def _grade(value: int, bad_below: int, warn_below: int) -> Health:
    if value < bad_below:
        return Health.BAD
    return Health.WARN if value < warn_below else Health.OK


def _dotted(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))


class Machine:
    """Reads facts about this machine on demand. The data directory need not exist."""

    def __init__(self, data: Path, watch_s: float = CLOCK_WATCH_S) -> None:
        self.data = data.expanduser().absolute()
        self._watch_s = watch_s

    def package(self, name: str) -> str:
        try:
            return version(name)
        except PackageNotFoundError:
            return ""

    def sqlite(self) -> tuple[int, ...]:
        return SQLITE_VERSION

    @property
    def place(self) -> Path:
        return next(path for path in (self.data, *self.data.parents) if path.exists())

    def file_system(self) -> str:
        return file_system_of(self.data)

    def free_bytes(self) -> int:
        return shutil.disk_usage(self.place).free

    def fsync_ms(self) -> list[float]:
        taken = []
        with self._scratch() as file:
            for _ in range(FSYNCS):
                os.write(file.fileno(), b"\0" * FSYNC_BYTES)
                began_ns = time.perf_counter_ns()
                sync_file(file.fileno())
                taken.append((time.perf_counter_ns() - began_ns) / 1e6)
        return sorted(taken)

    def locks(self) -> bool:
        """Return whether a second flock is refused; raise OSError if flock is unsupported."""
        with self._scratch() as first:
            second = os.open(first.name, os.O_RDWR)
            try:
                fcntl.flock(first, fcntl.LOCK_EX | fcntl.LOCK_NB)
                fcntl.flock(second, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
            finally:
                os.close(second)
        return False

    def _scratch(self) -> IO[bytes]:
        return tempfile.NamedTemporaryFile(dir=self.place, prefix=".raytx-doctor-")

    def mode(self) -> int | None:
        """Return the permission bits of the data directory; None if it does not exist."""
        return stat.S_IMODE(self.data.stat().st_mode) if self.data.exists() else None

    def is_directory(self) -> bool:
        return self.data.is_dir() or not self.data.exists()

    def readable_by_others(self) -> list[str]:
        found = (path for path in self._files() if path.stat().st_mode & 0o077)
        return [str(path.relative_to(self.data)) for path in islice(found, 10)]

    def _files(self) -> Iterator[Path]:
        return filter(Path.is_file, self.data.rglob("*"))

    def not_mine(self) -> list[str]:
        paths = (self.data, *self.data.rglob("*")) if self.data.is_dir() else ()
        return [str(path) for path in paths if path.lstat().st_uid != os.geteuid()]

    def clock(self) -> tuple[float, float]:
        """Return how many ms the wall clock gained on the monotonic clock, and the ms elapsed."""
        wall_ns = time.time_ns()
        mono_ns = time.monotonic_ns()
        time.sleep(self._watch_s)
        wall = time.time_ns() - wall_ns
        mono = time.monotonic_ns() - mono_ns
        return (wall - mono) / 1e6, mono / 1e6

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def newest_ms(self) -> int | None:
        """Return the Unix ms of the last change to the data directory; None if it has no files."""
        return max((int(path.stat().st_mtime * 1_000) for path in self._files()), default=None)

    def open_files(self) -> int:
        return resource.getrlimit(resource.RLIMIT_NOFILE)[0]

    def memory_bytes(self) -> int:
        """Return the memory that is available without swapping, within a container's limit."""
        return min(psutil.virtual_memory().available, _left_in_group())

    def processors(self) -> int:
        return processor_count()

    def listens(self, port: int) -> str:
        """Return why a loopback port cannot be bound, or "" on success. Port 0 means any port."""
        with socket.socket() as one:
            try:
                one.bind(("127.0.0.1", port))
                one.listen()
            except OSError as error:
                return error.strerror or str(error)
        return ""

    def resolves(self) -> str:
        """Return why this host's name does not resolve, or "" on success."""
        try:
            socket.getaddrinfo(socket.gethostname(), None)
        except OSError as error:
            return str(error)
        return ""

    def socket_directory(self) -> str:
        return tempfile.gettempdir()

    def variable(self, name: str) -> str:
        return os.environ.get(name, "")

    def starts_ray(self) -> float:
        """Start and stop a private head; return the seconds that the start took."""
        require_ray_support()
        from raytx.deploy.processes.ray_head import leave, open_head  # noqa: PLC0415 - Ray takes a second to import

        began_s = time.monotonic()
        with tempfile.TemporaryDirectory(prefix="raytx-doctor-") as place:
            try:
                open_head(Path(place) / "token", [], dashboard=False)
                return time.monotonic() - began_s
            finally:
                leave()


def _left_in_group() -> int:
    """Return the memory left under this process's cgroup limit; a huge value if unlimited."""
    group = Path("/sys/fs/cgroup")
    for limit, used in (
        (group / "memory.max", group / "memory.current"),
        (group / "memory/memory.limit_in_bytes", group / "memory/memory.usage_in_bytes"),
    ):
        with contextlib.suppress(OSError, ValueError):
            return max(int(limit.read_text()) - int(used.read_text()), 0)
    return sys.maxsize
