"""The place of a deployment: where its stores are, and its directory on this machine."""

from __future__ import annotations

import contextlib
import fcntl
import os
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import msgspec

from raytx.orchestrator.core.settings import Settings
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.owner_lock import try_lock
from raytx.orchestrator.storage.processes import ProcessId, is_alive, this_process
from raytx.orchestrator.storage.tables import LogTables, ServiceTables, Snapshot

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

DIRECTORY_SCHEMA = 1
# A process that only checks whether the lock is held takes it for a moment.
LOOK_S_MAX = 0.1
# The note of how far `raytx serve` has sent the outcomes
WEBHOOKS = "webhooks.json"
# The file with the number of the next sample of `raytx load`
NEXT_SAMPLE = "next_sample"
_T = TypeVar("_T")


class _Versioned(msgspec.Struct):
    schema: int


class Manifest(msgspec.Struct, frozen=True):
    """The uuids of the stores that exist; none of them is ever created again."""

    schema: int
    log: str
    services: dict[str, str]


class Loss(NamedTuple):
    """A failover or a restore after which the database lacked confirmed commits, or may have.

    Attributes:
        at_ms: when it was noticed, Unix ms.
        kept_ms: the time of the last commit that the database had, Unix ms.
        turns: commits of the log and the services that are lost.
        decisions: in those commits; callers may have got these outcomes.
        is_counted: whether the log's actor lived to count them; if not, there may be more.
    """

    at_ms: int
    kept_ms: int
    turns: int
    decisions: int
    is_counted: bool

    def is_recent(self, now_ms: int, days: int = 1) -> bool:
        """Whether it was noticed within so many days."""
        return now_ms - self.at_ms < days * 86_400_000


class StepDefinition(msgspec.Struct, frozen=True):
    """The parts of a step that must not change while its saga's version has open transactions.

    Attributes:
        service, operation: what it runs.
        after: the steps that it comes after, sorted; None if an earlier release deployed it.
        kind: "after_commit", or the kind of its handlers; None likewise.
    """

    service: str
    operation: str
    after: list[str] | None = None
    kind: str | None = None


class SagaDefinition(msgspec.Struct, frozen=True):
    """One version of a saga: its steps by name, and the order of their rollbacks, if known."""

    steps: dict[str, StepDefinition]
    rollback_order: str | None = None


class Definitions(msgspec.Struct, frozen=True):
    """The sagas of an app, and the identity of the code that defines them.

    Attributes:
        app: import path of the app.
        code: name of its copy; "" without one.
        source: digest of the packages that define it; None if an earlier release deployed it.
        sagas: by `name version`.
    """

    app: str
    code: str
    source: str | None
    sagas: dict[str, SagaDefinition]


class DeploymentRecord(msgspec.Struct, frozen=True):
    """`deployment.json`: the deployment that runs on the directory, or ran there last.

    Other processes need it to attach to the deployment, or to clean up after it.

    Attributes:
        schema: of this record.
        protocol: version of the messages that the deployment understands.
        state: "starting", "serving" or "stopped".
        namespace: Ray namespace of its actors.
        run: changes at every start.
        app: import path of the app.
        app_path: entries of sys.path that the app is imported from.
        settings: of the deployment.
        owner: the process that holds the directory's lock.
        keeper: whether the owner is a supervisor (`raytx up`), not a program that embeds the
            deployment.
        services: names of the app's services.
        shards: how many there are.
        address: of Ray's GCS.
        own_head: whether raytx started the Ray head.
        token_path: file with Ray's authentication token; "" = as the environment says.
        temp_dir: private directory of the own head.
        dashboard: address of Ray's dashboard.
        processes: those of the own head when it began to serve.
        warnings: for the user of the deployment.
        gateway: where clients connect, while it serves.
        input_shapes: of every saga's input, see `shape_of`.
        servers: pids of the own head's GCS and raylet, by name.
        code: name of the copy of the app's code that runs, see `DeployedCode`; "" = none.
        reload_error: why the code of the last `raytx reload` does not run.
        host: name of the owner's machine.
        on_cluster: whether it outlives its owner: its place is shared, and any supervisor of a Ray
            cluster keeps it running until `raytx down`.
        code_before: on a cluster, the copy to run if `code` does not start.
        nodes: on a cluster, how many could run actors when the deployment was started.
        definitions: of the last run that served, under which transactions may have begun.
    """

    schema: int
    protocol: int
    state: str
    namespace: str
    run: str
    app: str
    app_path: list[str]
    settings: dict[str, Any]
    owner: ProcessId
    keeper: bool
    services: list[str]
    shards: int
    address: str = ""
    own_head: bool = False
    token_path: str = ""
    temp_dir: str = ""
    dashboard: str = ""
    processes: list[ProcessId] = []
    warnings: list[str] = []
    gateway: Address | None = None
    input_shapes: dict[str, dict[str, dict[str, list[str]]]] = {}
    servers: dict[str, int] = {}
    code: str = ""
    reload_error: str = ""
    host: str = ""
    on_cluster: bool = False
    code_before: str = ""
    nodes: int = 0
    definitions: Definitions | None = None


def stopped(record: DeploymentRecord) -> DeploymentRecord:
    """The record of a deployment that has ended; it keeps app and settings for the next start."""
    return msgspec.structs.replace(
        record,
        state="stopped",
        processes=[],
        address="",
        temp_dir="",
        dashboard="",
        warnings=[],
        gateway=None,
        servers={},
        on_cluster=False,
    )


def of_copy(record: DeploymentRecord) -> DeploymentRecord:
    """The record in a copy of the data: the original's actors are not for it to use or to end."""
    return msgspec.structs.replace(stopped(record), namespace="")


def starting_again(record: DeploymentRecord) -> DeploymentRecord:
    """The record of a deployment that is about to start again in the same process."""
    return msgspec.structs.replace(stopped(record), state="starting")


class Place(ABC):
    """Where a deployment keeps its data; `place_at` makes one from `--data`.

    Args:
        path: see below; it need not exist.

    Attributes:
        data: names the place for `--data`, on any machine that can reach it; never with a password.
        path: its directory on this machine, with the lock, event logs and `deployment.json`.
        is_shared: whether its stores are on a server, so that actors may run on any machine.
    """

    is_shared = False

    def __init__(self, path: Path | str) -> None:
        self.path = Path(path).expanduser().absolute()
        self.data = str(self.path)
        self.token_path = self.path / "ray.token"
        self.webhooks_path = self.path / WEBHOOKS
        self._record_path = self.path / "deployment.json"

    @abstractmethod
    def exists(self) -> bool:
        """Whether a deployment was ever created here."""

    @abstractmethod
    def manifest(self) -> Manifest | None:
        """The stores that exist; None before the first creation has completed."""

    @abstractmethod
    def has_service(self, name: str) -> bool:
        """Whether a service has a store here, or should have one."""

    @abstractmethod
    def create_stores(
        self, services: Iterable[str], progress: Callable[[str], None] = lambda _: None
    ) -> Manifest:
        """Create the stores that an app never had, and check those that it had; under the lock.

        Args:
            services: names of the app's; each has a store, and so has the log.
            progress: called with what is being created.

        Returns:
            The manifest, durable.

        Raises:
            DefiniteError: E_STORE_REFUSED where a store that existed is missing or is another one;
                E_DATA_DIR.
        """

    @abstractmethod
    def open_log(self, run: str) -> LogTables:
        """Become the owner of the log's store, for a run of the deployment.

        Raises:
            DefiniteError: E_STORE_REFUSED.
            StoreError: try again.
        """

    @abstractmethod
    def open_service(self, name: str, run: str) -> ServiceTables:
        """Become the owner of a service's store; errors as of `open_log`."""

    @abstractmethod
    def read_log(self) -> Snapshot:
        """Take a snapshot of the log's store.

        Raises:
            DefiniteError: E_STORE_REFUSED.
            IndefiniteError: E_UNREACHABLE, its server does not answer.
        """

    def read_log_of_any_release(self) -> Snapshot:
        """Like `read_log`, also for a log that no start has migrated yet; it may lack indexes."""
        return self.read_log()

    @abstractmethod
    def read_service(self, name: str) -> Snapshot:
        """Take a snapshot of a service's store; errors as of `read_log`."""

    @abstractmethod
    def read_all(self) -> AbstractContextManager[Mapping[str, Snapshot]]:
        """Snapshots of all stores by kind, the log's first.

        They show one moment if the place is shared, or if nothing runs on it.
        """

    @abstractmethod
    def load(self, snapshots: Mapping[str, Snapshot], progress: Callable[[str], None]) -> Manifest:
        """Create the stores of an empty place with the content of another one's `read_all`."""

    def unload(self) -> None:  # noqa: B027 - a directory is loaded as a draft, which is removed
        """Remove what `load` has just created."""

    @abstractmethod
    def read_note(self, name: str) -> Any:
        """Plain data that a program beside the deployment keeps with its stores; None without."""

    @abstractmethod
    def write_note(self, name: str, value: object) -> None:
        """Replace a note durably."""

    def begin_run(self, run: str) -> None:  # noqa: B027 - on one machine the lock does that
        """Let only actors of this run open the stores from now on."""

    def hold(self, must_stop: Callable[[], None]) -> None:  # noqa: B027 - as above
        """Keep other machines from starting a deployment here, until `release`; under the lock.

        Args:
            must_stop: called by another thread when another machine stops the deployment.

        Raises:
            DefiniteError: E_DATA_DIR_IN_USE.
        """

    def release(self) -> None:  # noqa: B027 - as above
        """End `hold`."""

    def store_code(self, digest: str, archive: bytes) -> None:  # noqa: B027 - for shared places
        """Store a packed copy of the app's code for other machines."""

    def code_archive(self, digest: str) -> bytes | None:  # noqa: ARG002 - for shared places
        """The packed copy of an app's code that another machine has stored here."""
        return None

    def losses(self) -> list[Loss]:
        """What failovers and restores have lost, the oldest first."""
        return []

    def check_location(self) -> list[str]:
        """Return warnings about where the stores lie.

        Raises:
            DefiniteError: E_DATA_DIR, new stores would not be safe there.
        """
        return []

    def without_reserve(self, services: Iterable[str]) -> list[str]:  # noqa: ARG002 - for engines that reserve space
        """The stores that have used up their reserved space."""
        return []

    def prepare(self) -> None:
        """Create the directory (0700) where it is missing, and check that it can be written.

        Raises:
            DefiniteError: E_DATA_DIR, with what to do. A new directory on a file system that is not
                safe for its databases is refused before anything is created.
        """
        if self.path.exists() and not self.path.is_dir():
            raise _bad_directory(self.path, "it is a file; name a directory")
        try:
            self.check_location()
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            # A file is created, since os.access ignores a read-only mount where root asks.
            with tempfile.TemporaryFile(dir=self.path):
                pass
            self.path.chmod(0o700)
        except OSError as error:
            reason = error.strerror or str(error)
            raise _bad_directory(
                self.path, f"it cannot be written ({reason}); name one that can"
            ) from None

    def lock(self, passed_on: int | None = None) -> DirectoryLock:
        """Lock the directory: one deployment runs on it at a time.

        Args:
            passed_on: a file descriptor from `DirectoryLock.pass_on` that holds the lock already.

        Raises:
            DefiniteError: E_DATA_DIR_IN_USE, naming the process that holds it; E_DATA_DIR.
        """
        return DirectoryLock(self.path / "lock", passed_on)

    def is_taken(self) -> bool:
        """Whether a process holds the lock: to run a deployment, to start one or to clean up."""
        try:
            fd = os.open(self.path / "lock", os.O_RDWR | os.O_CLOEXEC)
        except FileNotFoundError:
            return False
        try:
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        finally:
            os.close(fd)
        return False

    def record(self) -> DeploymentRecord | None:
        """The record of the deployment that runs here, or ran here last.

        Raises:
            DefiniteError: E_DATA_DIR.
        """
        return self._read(self._record_path, DeploymentRecord)

    def settings(self) -> dict[str, Any]:
        """Settings of the last deployment, as defaults of the next one, without simulated failures.

        Raises:
            DefiniteError: E_DATA_DIR.
        """
        record = self.record()
        known = Settings.model_fields.keys() - {"faults"}
        found = record.settings if record else {}
        return {name: value for name, value in found.items() if name in known}

    def running(self) -> DeploymentRecord | None:
        """The record of the deployment that starts or serves here; None where its owner has ended.

        Raises:
            DefiniteError: E_DATA_DIR.
        """
        record = self.record()
        if record is None or record.state == "stopped" or not is_alive(record.owner):
            return None
        return record

    def write_record(self, record: DeploymentRecord) -> None:
        """Replace `deployment.json` atomically and durably (0600)."""
        write_durably(self._record_path, record)

    def _read(self, path: Path, kind: type[_T]) -> _T | None:
        try:
            data = path.read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise _bad_directory(
                self.path, f"{path.name} cannot be read ({error.strerror})"
            ) from None
        try:
            if (schema := msgspec.json.decode(data, type=_Versioned).schema) > DIRECTORY_SCHEMA:
                raise _bad_directory(
                    self.path, f"{path.name} has schema {schema}, newer than this program; upgrade"
                )
            return msgspec.json.decode(data, type=kind)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise _bad_directory(
                self.path, f"{path.name} was not written by raytx ({error})"
            ) from None


class DirectoryLock:
    """The lock of a data directory: an flock, held until `release` or the end of the process.

    Args:
        path: the lock file; created (0600) where it is missing.
        passed_on: file descriptor that holds the lock already.

    Raises:
        DefiniteError: E_DATA_DIR_IN_USE, naming the process that holds it; E_DATA_DIR.
    """

    def __init__(self, path: Path, passed_on: int | None = None) -> None:
        if passed_on is not None:
            os.set_inheritable(passed_on, False)
            self._fd = passed_on
            return
        with directory_errors(path.parent):
            self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            with directory_errors(path.parent):
                self._acquire(path)
                os.ftruncate(self._fd, 0)
                os.pwrite(self._fd, msgspec.json.encode(this_process()), 0)
        except BaseException:
            os.close(self._fd)
            raise

    def release(self) -> None:
        """Release the lock."""
        os.close(self._fd)

    def pass_on(self) -> int:
        """A file descriptor that keeps the lock in the program that this process executes next."""
        fd = os.dup(self._fd)
        os.set_inheritable(fd, True)
        return fd

    def _acquire(self, path: Path) -> None:
        until_s = time.monotonic() + LOOK_S_MAX
        while not try_lock(self._fd):
            if time.monotonic() < until_s:
                time.sleep(LOOK_S_MAX / 10)
                continue
            with contextlib.suppress(msgspec.DecodeError):
                holder = msgspec.json.decode(os.pread(self._fd, 4096, 0), type=ProcessId)
                raise _in_use(path.parent, f"process {holder.pid}") from None
            raise _in_use(path.parent, "another process") from None


def _in_use(path: Path, who: str) -> DefiniteError:
    return DefiniteError(
        ErrorCode.DATA_DIR_IN_USE,
        f"a deployment runs on {path} already ({who}): use that one, stop it "
        f"(`raytx down --data {path}`), or name another directory",
    )


def _bad_directory(path: Path, reason: str) -> DefiniteError:
    return DefiniteError(ErrorCode.DATA_DIR, f"data directory {path}: {reason}")


@contextlib.contextmanager
def directory_errors(path: Path) -> Any:
    """Report an error of the operating system as one that names the directory."""
    try:
        yield
    except OSError as error:
        raise _bad_directory(path, error.strerror or str(error)) from error


def write_durably(path: Path, value: object) -> None:
    """Replace a JSON file (0600) of a data directory, atomically and durably.

    Raises:
        DefiniteError: E_DATA_DIR.
    """
    with directory_errors(path.parent):
        # mkstemp creates the file with mode 0600.
        fd, draft = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}-")
        try:
            with os.fdopen(fd, "wb") as file:
                file.write(msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n")
                file.flush()
                os.fsync(file.fileno())
            Path(draft).replace(path)
        except BaseException:
            Path(draft).unlink(missing_ok=True)
            raise
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


class Address(msgspec.Struct, frozen=True):
    """Where a process that learnt of an actor through Ray can connect to it.

    Attributes:
        incarnation: of the actor.
        token: sent in the `Handshake`.
        path: of an abstract Unix socket, for processes on the same host; "" = none.
        host, port: of a TCP socket, for the others.
    """

    incarnation: str
    token: bytes
    path: str = ""
    host: str = ""
    port: int = 0
