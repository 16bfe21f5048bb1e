"""What `raytx doctor` checks: whether a machine can run a deployment, and what to do where not.

Each check is a function of a `Machine`, which reads versions, disk, clock and limits. Every reading
is taken when it is asked for.
"""

from __future__ import annotations

import contextlib
import fcntl
import importlib
import os
import resource
import socket
import stat
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

import psutil

from raytx.orchestrator.doctor import Finding, Health
from raytx.orchestrator.errors import RaytxError
from raytx.orchestrator.storage.sqlite.database import SQLITE_VERSION
from raytx.orchestrator.storage.sqlite.file_system import (
    REMEDY,
    danger_of,
    file_system_of,
    is_unsafe,
)

PYTHON_MIN = (3, 11)
# The versions that pyproject.toml allows
RAY_MIN, RAY_BELOW = (2, 52), (2, 62)
# For json_each without a special build, partial indexes, and tables without rowid
SQLITE_MIN = (3, 38, 0)
# For the reserved space of 24 MiB in each database, write-ahead logs and logs
FREE_BYTES_BAD = 256 << 20
FREE_BYTES_WARN = 2 << 30
FSYNC_MS_WARN = 20.0
FSYNC_MS_BAD = 1_000.0
# No disk confirms a write in 10 µs: something answers before the data is stored
FSYNC_MS_UNREAL = 0.01
OPEN_FILES_BAD = 256
OPEN_FILES_WARN = 1_024
MEMORY_BYTES_BAD = 512 << 20
MEMORY_BYTES_WARN = 2 << 30
CLOCK_STEP_MS = 50.0
FUTURE_MS = 60_000
# The limit of unix(7), less what Ray adds
SOCKET_DIRECTORY_MAX = 107 - 62 - len("/raytx-12345678")
DASHBOARD_PORT = 8265
VOLATILE = frozenset({"tmpfs", "ramfs", "devtmpfs"})
FSYNCS = 20
FSYNC_BYTES = 4_096
CLOCK_WATCH_S = 0.2


def examine(machine: Machine, *, with_ray: bool, with_files: bool = True) -> Iterator[Finding]:
    """Run every check in turn; one that cannot be made counts as bad.

    Args:
        machine: what the checks read.
        with_ray: whether to start a Ray head, which takes some seconds.
        with_files: whether the stores are SQLite files on this machine.
    """
    checks = [check for check in CHECKS if with_files or check not in OF_FILES]
    for check in (*checks, *(SLOW if with_ray else ())):
        try:
            yield check(machine)
        except OSError as error:
            yield Finding(
                check.__name__.replace("_", " "),
                Health.BAD,
                str(error),
                "see whether this user may read it",
            )


def python(machine: Machine) -> Finding:
    """Check the version of Python."""
    found = ".".join(map(str, machine.python()))
    if machine.python() >= PYTHON_MIN:
        return Finding("python", Health.OK, found)
    return Finding(
        "python", Health.BAD, found, f"use Python {PYTHON_MIN[0]}.{PYTHON_MIN[1]} or newer"
    )


def ray(machine: Machine) -> Finding:
    """Check the version of Ray."""
    found = machine.package("ray")
    if found and RAY_MIN <= tuple(map(int, found.split(".")[:2])) < RAY_BELOW:
        return Finding("ray", Health.OK, found)
    versions = f">={RAY_MIN[0]}.{RAY_MIN[1]},<{RAY_BELOW[0]}.{RAY_BELOW[1]}"
    return Finding(
        "ray", Health.BAD, found or "not installed", f"pip install 'ray[default]{versions}'"
    )


def sqlite(machine: Machine) -> Finding:
    """Check the SQLite library that Python uses."""
    found = ".".join(map(str, machine.sqlite()))
    if machine.sqlite() >= SQLITE_MIN:
        return Finding("sqlite", Health.OK, found)
    needed = ".".join(map(str, SQLITE_MIN))
    return Finding("sqlite", Health.BAD, found, f"use a Python whose SQLite is {needed} or newer")


def msgspec(machine: Machine) -> Finding:
    """Check the codec: it is compiled code, which a wheel of another platform lacks."""
    return _imported(machine, "msgspec", "msgspec._core", Health.BAD)


def uvloop(machine: Machine) -> Finding:
    """Check the client's event loop."""
    return _imported(machine, "uvloop", "uvloop.loop", Health.BAD)


def file_system(machine: Machine) -> Finding:
    """Check that the disk is a local one: locks and write-ahead logs need it."""
    found = machine.file_system()
    if is_unsafe(found):
        return Finding(
            "file system",
            Health.BAD,
            f"{found}, {danger_of(found)}",
            (
                f"{REMEDY}; raytx refuses a new data directory here, and opens an existing one "
                "with a warning, for one machine"
            ),
        )
    if found in VOLATILE:
        return Finding(
            "file system",
            Health.WARN,
            f"{found}, in memory",
            "good for a trial; what is acknowledged here does not survive a power cut",
        )
    if found.startswith("overlay"):
        return Finding(
            "file system",
            Health.WARN,
            found,
            "mount a volume for the data directory: it goes with the container",
        )
    return Finding("file system", Health.OK, found or "unknown")


def room(machine: Machine) -> Finding:
    """Check the free space."""
    free = machine.free_bytes()
    health = (
        Health.BAD
        if free < FREE_BYTES_BAD
        else Health.WARN
        if free < FREE_BYTES_WARN
        else Health.OK
    )
    do = (
        ""
        if health is Health.OK
        else "make room: each database sets 24 MiB aside, history grows for the retention period"
    )
    return Finding("free space", health, f"{free / 2**30:.1f} GiB", do)


def fsync(machine: Machine) -> Finding:
    """Check that the disk confirms writes, and how fast: every transaction waits for it."""
    try:
        taken = machine.fsync_ms()
    except OSError as error:
        return Finding(
            "fsync",
            Health.BAD,
            f"refused: {error}",
            "use another disk: nothing can be made durable on this one",
        )
    median, most = taken[len(taken) // 2], taken[-1]
    found = f"median {median:.2f} ms, longest {most:.1f} ms"
    if median > FSYNC_MS_BAD:
        return Finding(
            "fsync",
            Health.BAD,
            found,
            "use a faster disk: on this one the watchdog ends processes as stuck",
        )
    if median > FSYNC_MS_WARN:
        return Finding(
            "fsync",
            Health.WARN,
            found,
            "every transaction waits for some of these: use a faster disk",
        )
    if median < FSYNC_MS_UNREAL:
        return Finding(
            "fsync",
            Health.WARN,
            found,
            "use another disk: no disk is that fast, so it confirms writes before they are stored",
        )
    return Finding("fsync", Health.OK, found)


def locks(machine: Machine) -> Finding:
    """Check flock, which keeps a second process out of a database."""
    try:
        if machine.locks():
            return Finding("locks", Health.OK, "flock excludes a second owner")
        found = "two processes can hold one flock"
    except OSError as error:
        found = f"no flock: {error}"
    return Finding("locks", Health.BAD, found, "put the data directory on a local disk")


def permissions(machine: Machine) -> Finding:
    """Check who may read the data directory: it has inputs as they were given, and the token."""
    mode = machine.mode()
    if not machine.is_directory():
        return Finding(
            "data directory", Health.BAD, f"{machine.data} is a file", "name a directory"
        )
    foreign = machine.not_mine()
    if foreign:
        return Finding(
            "data directory",
            Health.BAD,
            f"{foreign[0]} is another user's",
            "run as that user, or chown it all",
        )
    readable = machine.readable_by_others()
    if mode is not None and mode & 0o077 and readable:
        return Finding(
            "data directory",
            Health.BAD,
            f"mode {mode:04o}, and others may read {readable[0]}",
            f"chmod -R go= {machine.data}",
        )
    if mode is not None and mode & 0o077:
        return Finding(
            "data directory", Health.WARN, f"mode {mode:04o}", f"chmod 700 {machine.data}"
        )
    return Finding(
        "data directory",
        Health.OK,
        f"{machine.data}" if mode is not None else f"{machine.data}, not made yet",
    )


def clock(machine: Machine) -> Finding:
    """Check the clock, which deadlines and retention depend on."""
    stepped_ms, passed_ms = machine.clock()
    newest_ms = machine.newest_ms()
    if passed_ms <= 0:
        return Finding(
            "clock",
            Health.BAD,
            "the monotonic clock stands still",
            "repair the machine's clock source",
        )
    if newest_ms is not None and newest_ms > machine.now_ms() + FUTURE_MS:
        ahead_s = (newest_ms - machine.now_ms()) // 1_000
        return Finding(
            "clock",
            Health.WARN,
            f"files of the data directory are {ahead_s} s in the future: it was set back",
            "set it right, and let it be kept (chrony, systemd-timesyncd)",
        )
    if abs(stepped_ms) > CLOCK_STEP_MS:
        return Finding(
            "clock",
            Health.WARN,
            f"it was stepped by {stepped_ms:.0f} ms while it was watched",
            "have it slewed, not stepped (chrony, systemd-timesyncd)",
        )
    return Finding("clock", Health.OK, "it runs evenly")


def open_files(machine: Machine) -> Finding:
    """Check the limit of open files: Ray and every connection need some."""
    found = machine.open_files()
    if found >= OPEN_FILES_WARN:
        return Finding("open files", Health.OK, str(found))
    return Finding(
        "open files",
        Health.BAD if found < OPEN_FILES_BAD else Health.WARN,
        str(found),
        "ulimit -n 65536",
    )


def memory(machine: Machine) -> Finding:
    """Check the memory: Ray's head, the log, a shard and each service take 60 to 130 MB each."""
    found = machine.memory_bytes()
    health = (
        Health.BAD
        if found < MEMORY_BYTES_BAD
        else Health.WARN
        if found < MEMORY_BYTES_WARN
        else Health.OK
    )
    do = (
        "" if health is Health.OK else "free some: a deployment of four services takes about 1.5 GB"
    )
    return Finding("memory", health, f"{found / 2**30:.1f} GiB available", do)


def processors(machine: Machine) -> Finding:
    """Check how many processors there are: a deployment is several processes."""
    found = machine.processors()
    if found > 1:
        return Finding("processors", Health.OK, str(found))
    return Finding(
        "processors",
        Health.WARN,
        str(found),
        "it works, slowly: log, shard and services take turns",
    )


def ports(machine: Machine) -> Finding:
    """Check that processes can listen on the loopback interface, and that the host has a name."""
    refused = machine.listens(0)
    if refused:
        return Finding(
            "ports",
            Health.BAD,
            f"no process can listen on 127.0.0.1: {refused}",
            "allow it (sandbox, firewall)",
        )
    nameless = machine.resolves()
    if nameless:
        return Finding(
            "ports",
            Health.WARN,
            f"the host's name has no address: {nameless}",
            "add it to /etc/hosts",
        )
    return Finding("ports", Health.OK, "127.0.0.1 listens, the host's name has an address")


def dashboard(machine: Machine) -> Finding:
    """Check the usual port of Ray's dashboard."""
    refused = machine.listens(DASHBOARD_PORT)
    if not refused:
        return Finding("dashboard", Health.OK, f"port {DASHBOARD_PORT} is free")
    return Finding(
        "dashboard",
        Health.WARN,
        f"port {DASHBOARD_PORT}: {refused}",
        "nothing: raytx takes the next free port",
    )


def sockets(machine: Machine) -> Finding:
    """Check the directory of Ray's private sockets, whose path must be short."""
    place = machine.socket_directory()
    if len(place) <= SOCKET_DIRECTORY_MAX:
        return Finding("sockets", Health.OK, place)
    found = f"{place} has {len(place)} characters, {SOCKET_DIRECTORY_MAX} fit"
    return Finding("sockets", Health.BAD, found, "export TMPDIR=/tmp")


def authentication(machine: Machine) -> Finding:
    """Check the cluster that `--address` may join.

    Everybody who can reach a cluster without a token can run any code on it.
    """
    address, mode = machine.variable("RAY_ADDRESS"), machine.variable("RAY_AUTH_MODE")
    if mode == "token" or not address:
        return Finding(
            "authentication",
            Health.OK,
            "by token" if mode else "a private head always asks for a token",
        )
    return Finding(
        "authentication",
        Health.WARN,
        f"RAY_ADDRESS is {address}, and RAY_AUTH_MODE is {mode or 'not set'}",
        "start that cluster with RAY_AUTH_MODE=token, or keep others from its ports",
    )


def starts_ray(machine: Machine) -> Finding:
    """Check that a private Ray head starts and ends."""
    try:
        took_s = machine.starts_ray()
    except RaytxError as error:
        return Finding(
            "Ray starts",
            Health.BAD,
            error.message,
            "read what Ray's own logs say, and `ray start --head` by hand",
        )
    return Finding("Ray starts", Health.OK, f"{took_s:.1f} s, with its own token")


CHECKS: tuple[Callable[[Machine], Finding], ...] = (
    python,
    ray,
    sqlite,
    msgspec,
    uvloop,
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
SLOW: tuple[Callable[[Machine], Finding], ...] = (starts_ray,)


def _imported(machine: Machine, package: str, module: str, health: Health) -> Finding:
    problem = machine.imports(module)
    if not problem:
        return Finding(package, Health.OK, f"{machine.package(package)}, compiled")
    return Finding(
        package,
        health,
        problem,
        f"pip install --force-reinstall {package}: a wheel of this platform",
    )


class Machine:
    """Reads this machine.

    Args:
        data: the data directory, which need not exist.
        watch_s: for how long to watch the clock.
    """

    def __init__(self, data: Path, watch_s: float = CLOCK_WATCH_S) -> None:
        self.data = data.expanduser().absolute()
        self._watch_s = watch_s

    def python(self) -> tuple[int, int, int]:
        """Return the version of this interpreter."""
        return sys.version_info[:3]

    def package(self, name: str) -> str:
        """Return the installed version of a package, "" if there is none."""
        try:
            return version(name)
        except PackageNotFoundError:
            return ""

    def imports(self, module: str) -> str:
        """Return why a module cannot be imported, "" if it can."""
        try:
            importlib.import_module(module)
        except Exception as error:  # noqa: BLE001 - whatever it is, it is the answer
            return f"{type(error).__name__}: {error}"
        return ""

    def sqlite(self) -> tuple[int, ...]:
        """Return the version of the SQLite library."""
        return SQLITE_VERSION

    @property
    def place(self) -> Path:
        """The data directory, or the nearest existing directory above it."""
        return next(path for path in (self.data, *self.data.parents) if path.exists())

    def file_system(self) -> str:
        """Return the kernel's name for the data directory's file system, "" if unknown."""
        return file_system_of(self.data)

    def free_bytes(self) -> int:
        """Return the space that this user can fill on the data directory's disk."""
        found = os.statvfs(self.place)
        return found.f_bavail * found.f_frsize

    def fsync_ms(self) -> list[float]:
        """Return how long some small appends with fsync take, sorted.

        Raises:
            OSError: the disk refuses it.
        """
        taken = []
        with self._scratch() as file:
            for _ in range(FSYNCS):
                os.write(file, b"\0" * FSYNC_BYTES)
                began_ns = time.perf_counter_ns()
                os.fsync(file)
                taken.append((time.perf_counter_ns() - began_ns) / 1e6)
        return sorted(taken)

    def locks(self) -> bool:
        """Return whether a second flock of one file is refused, as it must be.

        Raises:
            OSError: there are no locks at all.
        """
        with self._scratch() as first:
            second = os.open(f"/proc/self/fd/{first}", os.O_RDWR)
            try:
                fcntl.flock(first, fcntl.LOCK_EX | fcntl.LOCK_NB)
                fcntl.flock(second, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
            finally:
                os.close(second)
        return False

    @contextlib.contextmanager
    def _scratch(self) -> Iterator[int]:
        with tempfile.NamedTemporaryFile(dir=self.place, prefix=".raytx-doctor-") as file:
            yield file.fileno()

    def mode(self) -> int | None:
        """Return the permission bits of the data directory; None if it does not exist."""
        return stat.S_IMODE(self.data.stat().st_mode) if self.data.exists() else None

    def is_directory(self) -> bool:
        """Return whether the data directory is a directory, or does not exist yet."""
        return self.data.is_dir() or not self.data.exists()

    def readable_by_others(self) -> list[str]:
        """Return at most ten of its files that other users may read or write."""
        if not self.data.is_dir():
            return []
        found = (
            path for path in self.data.rglob("*") if path.is_file() and path.stat().st_mode & 0o077
        )
        return [str(path.relative_to(self.data)) for path, _ in zip(found, range(10), strict=False)]

    def not_mine(self) -> list[str]:
        """Return at most ten of its files that belong to another user."""
        if not self.data.is_dir():
            return []
        found = (
            path
            for path in (self.data, *self.data.rglob("*"))
            if path.lstat().st_uid != os.geteuid()
        )
        return [str(path) for path, _ in zip(found, range(10), strict=False)]

    def clock(self) -> tuple[float, float]:
        """Watch the clock for a short while.

        Returns:
            By how many ms the wall clock ran ahead of the monotonic one, and how many ms passed on
            that.
        """
        wall_ns, mono_ns = time.time_ns(), time.monotonic_ns()
        time.sleep(self._watch_s)
        wall, mono = time.time_ns() - wall_ns, time.monotonic_ns() - mono_ns
        return (wall - mono) / 1e6, mono / 1e6

    def now_ms(self) -> int:
        """Return the Unix time."""
        return time.time_ns() // 1_000_000

    def newest_ms(self) -> int | None:
        """Return when a file of the data directory last changed, Unix ms; None without files."""
        if not self.data.is_dir():
            return None
        return max(
            (int(path.stat().st_mtime * 1_000) for path in self.data.rglob("*") if path.is_file()),
            default=None,
        )

    def open_files(self) -> int:
        """Return how many files a process may have open."""
        return resource.getrlimit(resource.RLIMIT_NOFILE)[0]

    def memory_bytes(self) -> int:
        """Return the memory that is available without swapping, within a container's limit."""
        return min(psutil.virtual_memory().available, _left_in_group())

    def processors(self) -> int:
        """Return how many processors this process may use."""
        return len(os.sched_getaffinity(0))

    def listens(self, port: int) -> str:
        """Return why no process can listen on a loopback port, "" if one can; port 0 is any."""
        with socket.socket() as one:
            try:
                one.bind(("127.0.0.1", port))
                one.listen()
            except OSError as error:
                return error.strerror or str(error)
        return ""

    def resolves(self) -> str:
        """Return why this host's own name has no address, "" if it has one."""
        try:
            socket.getaddrinfo(socket.gethostname(), None)
        except OSError as error:
            return str(error)
        return ""

    def socket_directory(self) -> str:
        """Return the directory in which sockets are created."""
        return tempfile.gettempdir()

    def variable(self, name: str) -> str:
        """Return an environment variable, "" if it is not set."""
        return os.environ.get(name, "")

    def starts_ray(self) -> float:
        """Start a private head, connect and stop it again; returns the seconds until it was there.

        Raises:
            RaytxError: it did not start.
        """
        from raytx.orchestrator.deploy.supervisor.ray_head import leave, open_head  # noqa: PLC0415 - Ray takes a second to import

        began_s = time.monotonic()
        with tempfile.TemporaryDirectory(prefix="raytx-doctor-") as place:
            try:
                open_head(Path(place) / "token", [], dashboard=False)
                return time.monotonic() - began_s
            finally:
                leave()


def _left_in_group() -> int:
    """Return what this process's control group leaves of its memory limit; huge without one."""
    group = Path("/sys/fs/cgroup")
    for limit, used in (
        (group / "memory.max", group / "memory.current"),
        (group / "memory/memory.limit_in_bytes", group / "memory/memory.usage_in_bytes"),
    ):
        with contextlib.suppress(OSError, ValueError):
            return max(int(limit.read_text()) - int(used.read_text()), 0)
    return sys.maxsize
