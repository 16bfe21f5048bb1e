"""A deployment's data location: its stores, and its directory on this machine."""

from __future__ import annotations

import contextlib
import os
import shlex
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from enum import StrEnum
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from raytx.definitions.settings import Settings
from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.connection_limit import ConnectionLimit
from raytx.storage.owner_lock import is_locked, read_holder, try_lock
from raytx.storage.processes import ProcessId, is_alive, is_local, this_process
from raytx.storage.restores import CLOSED_LOSSES, RESTORES, decode_closed_losses, decode_restores
from raytx.storage.sqlite.disk import REAL_FILES
from raytx.storage.system import sync_file
from raytx.storage.tables import ANY_LENGTH, LogTables, ServiceTables, StoreSnapshot
from raytx.values.json_styles import NO_STYLES, JsonStyles
from raytx.wire.address import ActorAddress
from raytx.wire.receipt_names import LostPeriod
from raytx.wire.runs import is_replica

DIRECTORY_SCHEMA = 1
# How long to wait for the directory's lock. A process that merely checks whether the lock is taken
# also holds it briefly.
LOOK_S_MAX = 0.1
# The file that records which outcomes `raytx serve` has sent.
WEBHOOKS = "webhooks.json"
# The file that stores the number of the next sample for `raytx load`.
NEXT_SAMPLE = "next_sample"
# The state of a record that may be a copy's; see `unconfirmed`.
UNCONFIRMED = "unconfirmed"
_DAY_MS = 86_400_000


class _Versioned(msgspec.Struct):
    schema: int


class Manifest(msgspec.Struct, frozen=True):
    """The uuids of a deployment's stores.

    A store that is listed here is never created again, even if it goes missing.
    """

    schema: int
    log: str
    services: dict[str, str]


class Loss(NamedTuple):
    """A failover or restore that lost, or may have lost, confirmed commits.

    The loss was noticed at `at_ms`, and the last surviving commit is from `kept_ms` (both Unix ms).
    `turns` counts the lost commits of the log and the services. `decisions` counts the decisions in
    those commits; callers may already have received their outcomes. If `is_counted` is false, the
    log's actor did not survive to count the commits, so more may have been lost. If `is_listed` is
    true, raytx itself has listed every lost order; see `lost_orders`.
    """

    at_ms: int
    kept_ms: int
    turns: int
    decisions: int
    is_counted: bool
    is_listed: bool = False

    def is_recent(self, now_ms: int, days: int = 1) -> bool:
        return now_ms - self.at_ms < days * _DAY_MS


def lost_period(losses: Sequence[Loss]) -> LostPeriod:
    since_ms = min((loss.kept_ms for loss in losses), default=0)
    return LostPeriod(since_ms, max((loss.at_ms for loss in losses), default=0))


class ReplicaRole(StrEnum):
    STARTING = "starting"
    STANDBY = "standby"
    # A standby whose code fails the deploy check, or that does not reach what it would need.
    UNFIT = "unfit"
    ACTIVE = "active"
    STOPPING = "stopping"


class ReplicaReport(NamedTuple):
    role: str
    address: str


class StepDefinition(msgspec.Struct, frozen=True):
    """The parts of a step that must not change while its flow's version has open transactions.

    `after` is sorted. `kind` is "after_commit", "after_abort" or the kind of the step's handlers.
    `after` and `kind` are None if an earlier release deployed the step.
    """

    service: str
    operation: str
    after: list[str] | None = None
    kind: str | None = None


class FlowShape(msgspec.Struct, frozen=True):
    """One version of a flow, with its steps by name.

    `rollback_order` is the `Definition.unstored_order`, if known. For a flow, `operations` maps
    every "service.operation" that the flow may call to the kind of its handlers.
    """

    steps: dict[str, StepDefinition]
    rollback_order: str | None = None
    operations: dict[str, str] = {}


class DeployedRelease(msgspec.Struct, frozen=True):
    """A release's `Definitions.code` and `source`, and when it began to serve (Unix ms, or 0)."""

    code: str
    source: str | None
    deployed_ms: int

    @property
    def identity(self) -> tuple[str, str | None]:
        return self.code, self.source


class DatabaseTerms(msgspec.Struct, frozen=True):
    """How a `DatabaseService` runs its steps, and whether its own attributes say so.

    `commits_last` is None for a service without `transact_` steps.
    """

    level: str
    names_level: bool
    commits_last: bool | None
    names_protocol: bool


class Definitions(msgspec.Struct, frozen=True):
    """The flows of an app by `name version`, and the identity of the code that defines them.

    `code` names the copy of the app's code, or is "" if there is no copy. `source` is a digest of
    the packages that define the app, or None if an earlier release deployed the app.
    """

    app: str
    code: str
    source: str | None
    sagas: dict[str, FlowShape]
    # The labels of the state migrations of each service that has any.
    state_migrations: dict[str, list[str]] = {}
    json_styles: JsonStyles = NO_STYLES
    # The address of the database of each `DatabaseService`, without any secret.
    databases: dict[str, str] = {}
    # The latest deploys, ending with that of this code; empty in a record without a history.
    releases: list[DeployedRelease] = []
    # None in stored definitions from before these were recorded.
    database_terms: dict[str, DatabaseTerms] | None = None


class UrlSurroundings(msgspec.Struct, frozen=True):
    """What decides, besides the URL, which database a process reaches.

    `route` is a digest of the process's network and of the libpq variables that complete the URL.
    `mounts` identifies its view of the file system, which has the sockets and the host names.
    """

    route: str
    mounts: str


class InputRules(msgspec.Struct, frozen=True):
    """The settings of an app's decimal context, and digests of the defaults of its inputs."""

    decimals: dict[str, Any]
    # One digest of all defaults. Only clients that a rolling upgrade has yet to replace read it.
    defaults: str
    by_field: dict[str, str] = {}
    # The hazards that the app allows, for clients that do not have the app.
    allowed_hazards: list[str] = []
    # Whether the shards validate inputs for such clients. Those of 0.13.0 do not.
    shards_validate: bool = False


class DeploymentRecord(msgspec.Struct, frozen=True):
    """`deployment.json`, which describes the directory's current or most recent deployment.

    Other processes need this record to attach to the deployment, or to clean up after the
    deployment has stopped.
    """

    schema: int
    # Version of the messages that the deployment understands.
    protocol: int
    # One of "starting", "serving", "stopping", "stopped" or `UNCONFIRMED`.
    state: str
    namespace: str
    # The id of the run, which changes at every start and reload; see `wire.runs`.
    run: str
    app: str
    app_path: list[str]
    settings: dict[str, Any]
    # The process that holds the directory's lock.
    owner: ProcessId
    # Whether the owner is a supervisor (`raytx up`) rather than a program that embeds the
    # deployment.
    keeper: bool
    services: list[str]
    shards: int
    # The version of raytx that the actors run; empty up to 0.12.0.
    release: str = ""
    # The address of Ray's GCS.
    address: str = ""
    # Whether raytx started the Ray head. If so, `temp_dir`, `processes` and `servers` describe that
    # head.
    own_head: bool = False
    # The file with Ray's authentication token. If empty, the environment determines the token.
    token_path: str = ""
    temp_dir: str = ""
    dashboard: str = ""
    processes: list[ProcessId] = []
    warnings: list[str] = []
    gateway: ActorAddress | None = None
    # The shapes of the flows' inputs; see `shape_of`.
    input_shapes: dict[str, dict[str, dict[str, list[str]]]] = {}
    servers: dict[str, int] = {}
    # The name of the code copy that is running, if there is one.
    code: str = ""
    reload_error: str = ""
    host: str = ""
    # If true, the deployment outlives its owner. Any supervisor on the same Ray cluster keeps the
    # deployment running until `raytx down`, and so does any replica.
    on_cluster: bool = False
    # The copy of the code that ran before `definitions.code`, for `raytx reload --previous`.
    previous_code: str = ""
    # On a cluster: the number of nodes that were usable at the start.
    nodes: int = 0
    # The flow definitions of the last run that reached the serving state. Open transactions may
    # have begun under these definitions.
    definitions: Definitions | None = None
    # Releases up to 0.12.0 have stored some settings in these two fields; see `all_settings`.
    later_settings: dict[str, Any] = {}
    fails_fast: bool = False
    # If true, the owner is a user's program that runs the actors itself. Never signal that owner.
    in_process: bool = False
    # The process that replaces the owner after a crash; see `processes.guardian`.
    guardian: ProcessId | None = None
    # If this run follows a crash: what happened, and when the run began (Unix ms).
    crash: str = ""
    restarted_ms: int = 0
    # Whether a reload may replace this run without another check; see `deploy.reloads.handover`.
    is_switching: bool = False
    # The path and inode of the owner's directory, by which a copy of that directory is recognised.
    directory: tuple[str, int] | None = None
    # The number of workers of each `DatabaseService` that has more than one.
    workers: dict[str, int] = {}
    # Those of the owner, if the data is in PostgreSQL.
    surroundings: UrlSurroundings | None = None
    # Whether the owner is `raytx up --in-process`. Its clients treat it like any other supervisor.
    in_one_process: bool = False
    # For clients that import another module than `app`; see `deploy.input_rules`.
    input_rules: InputRules | None = None
    # Whether a program has passed the `App` itself. Then no process may run steps from `app`.
    app_is_object: bool = False
    # That program's modules which may have set the app up; see `holders_of`.
    app_holders: list[str] = []

    @property
    def is_without_ray(self) -> bool:
        """Whether the owner runs all actors in its own process."""
        return self.in_process or self.in_one_process

    @property
    def has_replicas(self) -> bool:
        """Whether the deployment runs as replicas, of which the owner was the last active one."""
        return self.on_cluster and is_replica(self.run)

    @property
    def json_styles(self) -> JsonStyles:
        return self.definitions.json_styles if self.definitions else NO_STYLES

    @property
    def all_settings(self) -> dict[str, Any]:
        return (
            self.settings | self.later_settings | ({"fail_fast": True} if self.fails_fast else {})
        )


def stopped(record: DeploymentRecord) -> DeploymentRecord:
    """Return the record after a stop, which keeps the app and settings for the next start."""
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
        guardian=None,
        crash="",
        is_switching=False,
        directory=None,
    )


def of_copy(record: DeploymentRecord) -> DeploymentRecord:
    """Return a record for a copy of the data, with no references to the original's actors."""
    return msgspec.structs.replace(stopped(record), namespace="")


def unconfirmed(record: DeploymentRecord) -> DeploymentRecord:
    """Return the record of a deployment that has yet to prove that this database is its own.

    A server that has restarted or failed over looks exactly like a snapshot. So the deployment
    still counts as running, but nothing in the record leads to it.
    """
    return msgspec.structs.replace(of_copy(record), state=UNCONFIRMED, on_cluster=True)


def starting_again(record: DeploymentRecord, crash: str = "") -> DeploymentRecord:
    return msgspec.structs.replace(
        stopped(record),
        state="starting",
        guardian=record.guardian,
        crash=crash,
        directory=record.directory,
    )


def awaiting_restart(record: DeploymentRecord | None) -> DeploymentRecord | None:
    """Describe a deployment whose owner has exited; None unless its guardian will restart it."""
    if record is None or record.guardian is None or not is_alive(record.guardian):
        return None
    crash = record.state == "starting" and record.crash
    return starting_again(record, crash or "the supervisor exited")


class Place(ABC):
    """Where a deployment keeps its data; `place_at` creates one from `--data`.

    `data` is the value for `--data` on any machine that can reach the location, and never contains
    a password. `path` is the location's directory on this machine, which need not exist yet. That
    directory holds the lock, the event logs and `deployment.json`. If `is_shared` is true, the
    stores are on a database server, so actors may run on any machine.

    Methods raise E_DATA_DIR if the directory is unusable, E_STORE_REFUSED if a store is missing,
    damaged or replaced, and E_UNREACHABLE if the server does not answer.
    """

    is_shared = False
    # The maximum length of a state key, in characters.
    key_length_max = ANY_LENGTH

    def __init__(self, path: Path | str) -> None:
        self.path = Path(path).expanduser().absolute()
        self.data = str(self.path)
        self.token_path = self.path / "ray.token"
        self.webhooks_path = self.path / WEBHOOKS
        self._record_path = self.path / "deployment.json"
        self.is_deleted = False

    @abstractmethod
    def exists(self) -> bool:
        """Whether a deployment was ever created here."""

    @abstractmethod
    def manifest(self) -> Manifest | None:
        """The stores that exist; None before the first creation has completed."""

    def has_service(self, name: str) -> bool:
        """Whether a service has a store here, or should have one."""
        manifest = self.manifest()
        return manifest is None or name in manifest.services

    @abstractmethod
    def create_stores(
        self, services: Iterable[str], progress: Callable[[str], None] = lambda _: None
    ) -> Manifest:
        """Create the missing stores of the log and these services, and check existing stores.

        The caller must hold the directory's lock. The returned manifest is durable. Older data is
        not converted, and its new stores get its format.
        """

    @abstractmethod
    def open_log(self, run: str) -> LogTables:
        """Open the log's store as its owner for one run.

        After a `StoreError`, the call can be retried.
        """

    @abstractmethod
    def open_service(self, name: str, run: str) -> ServiceTables:
        """Open a service's store as its owner for one run.

        After a `StoreError`, the call can be retried.
        """

    @abstractmethod
    def read_log(self) -> StoreSnapshot:
        """Take a snapshot of the log's store."""

    def read_log_of_any_release(self) -> StoreSnapshot:
        """Like `read_log`, but also accepts an unmigrated log, which may lack indexes."""
        return self.read_log()

    @abstractmethod
    def read_service(self, name: str) -> StoreSnapshot:
        """Take a snapshot of a service's store."""

    @abstractmethod
    def read_all(self) -> AbstractContextManager[Mapping[str, StoreSnapshot]]:
        """Snapshots of all stores by kind, the log's first.

        The snapshots show a single moment if the location is shared, or if no deployment is running
        on it.
        """

    def read_at_one_moment(self) -> AbstractContextManager[Mapping[str, StoreSnapshot]]:
        """Like `read_all`, but always at a single moment; may raise E_OVERLOADED."""
        return self.read_all()

    @abstractmethod
    def load(
        self, snapshots: Mapping[str, StoreSnapshot], progress: Callable[[str], None]
    ) -> Manifest:
        """Create the stores of an empty location from another's `read_all`, in the same format."""

    def unload(self) -> None:
        """Remove the stores that `load` has just created."""

    @abstractmethod
    def read_note(self, name: str) -> Any:
        """Read a note, or return None if it is missing.

        A note is plain data that a companion program, such as `raytx serve`, keeps with the stores.
        """

    @abstractmethod
    def write_note(self, name: str, value: object) -> None:
        """Replace a note durably."""

    def begin_run(self, run: str) -> None:
        """Allow only the actors of this run to open the stores from now on."""

    def hand_over(self, record: DeploymentRecord) -> None:
        """Write the record of a reload's run and begin that run, in one durable step."""
        self.write_record(record)

    def acquire(
        self, must_stop: Callable[[], None], waiting: Callable[[str], None] | None = None
    ) -> None:
        """Keep other machines from starting a deployment here until `release`.

        The caller must hold the directory's lock. Raises E_DATA_DIR_IN_USE if another machine holds
        the location. `must_stop` is called from another thread when another machine stops the
        deployment. If `waiting` is given and the holder may be dead, this method waits for the
        lease to expire, and calls `waiting` with a message for the user.
        """

    def release(self) -> None:
        """Release the claim that `acquire` took."""

    def replicas(self) -> list[ReplicaReport]:
        """The replicas that are in touch with the database, which leaves out the frozen ones."""
        return []

    def connection_limits(self) -> Sequence[ConnectionLimit]:
        """The limits on the connections to the data's server, if there is one."""
        return ()

    def count_standbys(self) -> int:
        return sum(replica.role == ReplicaRole.STANDBY for replica in self.replicas())

    def is_attended(self) -> bool:
        """Wait until the running deployment's owner proves to be alive; False if it does not."""
        return self.running() is not None

    def store_code(self, digest: str, archive: bytes) -> None:
        """Store a packed copy of the app's code for other machines."""

    def code_archive(self, digest: str) -> bytes | None:  # noqa: ARG002 - for shared places
        return None

    def losses(self) -> list[Loss]:
        """The losses caused by failovers and restores, oldest first."""
        with contextlib.closing(self.read_log_of_any_release()) as log:
            restores = decode_restores(log.meta.get(RESTORES), log.damaged)
        return [
            Loss(one.at_ms, one.kept_ms, 0, 0, is_counted=False, is_listed=one.is_listed)
            for one in restores
        ]

    def open_losses(self) -> list[Loss]:
        """The losses that no operator has closed, oldest first."""
        if not (losses := self.losses()):
            return []
        with contextlib.closing(self.read_log_of_any_release()) as log:
            closed = decode_closed_losses(log.meta.get(CLOSED_LOSSES), log.damaged)
        return [loss for loss in losses if loss.at_ms not in closed]

    def has_open_log(self) -> bool:
        """Whether an actor is using this log. A database server cannot tell, and says yes."""
        return True

    def record_failover(self) -> None:
        """Record a failover or restore of the database that no owner has noticed yet."""

    def renew_statistics(self) -> None:
        """Replace the samples of stored content that the database keeps for planning queries."""

    def check_location(self) -> list[str]:
        """Return warnings about the location, or raise an error if it is unsafe for new stores."""
        return []

    def without_reserve(self, services: Iterable[str]) -> list[str]:  # noqa: ARG002 - for engines that reserve space
        return []

    def prepare(self) -> None:
        """Create the directory (0700) if it is missing, and check that it is writable.

        An existing directory is reset to 0700 too, whatever the umask. A new directory on an unsafe
        file system is refused before anything is created.
        """
        if self.path.exists() and not self.path.is_dir():
            raise _bad_directory(self.path, "it is a file; specify a directory instead")
        try:
            self.check_location()
            if not self.path.exists():
                self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
                (self.path / ".gitignore").touch(mode=0o600)
                (self.path / ".gitignore").write_text("*\n")
            # Test by creating a file, because os.access ignores read-only mounts when called by
            # root.
            with tempfile.TemporaryFile(dir=self.path):
                pass
            self.path.chmod(0o700)
        except OSError as error:
            reason = error.strerror or str(error)
            raise _bad_directory(
                self.path, f"it cannot be written ({reason}); choose a writable directory"
            ) from None

    def lock(self, passed_on: int | None = None) -> DirectoryLock:
        """Lock the directory, or raise an E_DATA_DIR_IN_USE error that names the lock's holder.

        `passed_on` is a file descriptor from `DirectoryLock.pass_on` that already holds the lock.
        """
        return DirectoryLock(self.path / "lock", passed_on, self.data if self.is_shared else "")

    def is_lent(self) -> bool:
        """Whether another database's deployment is running in this location's directory."""
        return False

    def is_taken(self) -> bool:
        """Whether a process holds the lock in order to run, start or clean up a deployment."""
        return is_locked(self.path / "lock")

    def record(self) -> DeploymentRecord | None:
        """The record of the deployment that runs here, or ran here last."""
        record = self._read(self._record_path, DeploymentRecord)
        if record and record.directory and self._is_copy_of(*record.directory):
            return of_copy(record)
        return record

    def identity(self) -> tuple[str, int] | None:
        """Return the value for `DeploymentRecord.directory`."""
        with contextlib.suppress(OSError):
            name = os.fsencode(self.path.resolve()).decode(errors="replace")
            return name, self.path.stat().st_ino
        return None

    def surroundings(self) -> UrlSurroundings | None:
        """Return the value for `DeploymentRecord.surroundings`."""
        return None

    def _is_copy_of(self, original: str, inode: int) -> bool:
        with contextlib.suppress(OSError):
            return Path(original).stat().st_ino == inode and not self.path.samefile(original)
        return False

    def settings(self) -> dict[str, Any]:
        """Return the last deployment's settings, which are the defaults for the next one."""
        return inherited_settings(self.record())

    def running(self) -> DeploymentRecord | None:
        """Return the record of a starting or serving deployment; None if there is none."""
        record = self.record()
        if record is None or record.state == "stopped" or not self._has_owner(record):
            return awaiting_restart(record)
        return record

    def _has_owner(self, record: DeploymentRecord) -> bool:
        if not is_local(record.owner):
            # The processes of another container are invisible, but its lock is not.
            return self._lock_holder() == record.owner and self.is_taken()
        # If the owner's pid may have been reused, the lock shows whether the owner still runs.
        return is_alive(record.owner) and (record.owner.is_exact or self.is_taken())

    def _lock_holder(self) -> ProcessId | None:
        with contextlib.suppress(OSError), (self.path / "lock").open("rb") as file:
            return read_holder(file.fileno())
        return None

    def write_record(self, record: DeploymentRecord) -> None:
        """Replace `deployment.json` atomically and durably (0600)."""
        if not self.is_deleted:
            write_durably(self._record_path, record)

    def notice_deletion(self, lock: DirectoryLock) -> bool:
        """Return whether the data that this process has locked is gone, and not just unavailable.

        From then on no record is written, because the path may hold a restored backup.
        """
        with contextlib.suppress(OSError, DefiniteError):
            if not self.is_shared and lock.is_unlinked():
                running = self.running()
                self.is_deleted = running is None or running.owner.pid != os.getpid()
        return self.is_deleted

    def _read[T](self, path: Path, kind: type[T]) -> T | None:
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
                    self.path,
                    f"{path.name} has schema {schema}, which is newer than this program; "
                    "upgrade raytx",
                )
            return msgspec.json.decode(data, type=kind)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise _bad_directory(
                self.path, f"{path.name} was not written by raytx ({error})"
            ) from None


class DirectoryLock:
    """The flock on a data directory, held until `release` or until the process exits.

    `url` is the database's URL, if the directory only stands for a database on this machine.
    """

    def __init__(self, path: Path, passed_on: int | None = None, url: str = "") -> None:
        if passed_on is not None:
            os.set_inheritable(passed_on, False)
            self._fd = passed_on
            return
        with directory_errors(path.parent), contextlib.ExitStack() as undo:
            self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            undo.callback(os.close, self._fd)
            self._acquire(url or path.parent, "schema" if url else "directory")
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, msgspec.json.encode(this_process()), 0)
            undo.pop_all()

    def release(self) -> None:
        os.close(self._fd)

    def is_unlinked(self) -> bool:
        return os.fstat(self._fd).st_nlink == 0

    def pass_on(self) -> int:
        """Return a file descriptor that keeps the lock held across an exec."""
        fd = os.dup(self._fd)
        os.set_inheritable(fd, True)
        return fd

    def _acquire(self, data: Path | str, kind: str) -> None:
        until_s = time.monotonic() + LOOK_S_MAX
        while not try_lock(self._fd):
            if time.monotonic() >= until_s:
                holder = read_holder(self._fd)
                who = f"process {holder.pid}" if holder else "another process"
                raise DefiniteError(
                    ErrorCode.DATA_DIR_IN_USE,
                    f"a deployment is already running on {data} ({who}): use it, stop it "
                    f"(`raytx down --data {shlex.quote(str(data))}`, or end the program that "
                    f"started it), or choose another {kind}",
                )
            time.sleep(LOOK_S_MAX / 10)


def _bad_directory(path: Path, reason: str) -> DefiniteError:
    return DefiniteError(ErrorCode.DATA_DIR, f"data directory {path}: {reason}")


@contextlib.contextmanager
def directory_errors(path: Path) -> Any:
    try:
        yield
    except OSError as error:
        raise _bad_directory(path, error.strerror or str(error)) from error


def write_durably(path: Path, value: object) -> None:
    """Replace a JSON file (0600) of a data directory, atomically and durably."""
    with directory_errors(path.parent):
        # mkstemp creates the file with mode 0600.
        fd, draft = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}-")
        try:
            with os.fdopen(fd, "wb") as file:
                file.write(msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n")
                file.flush()
                sync_file(file.fileno())
            Path(draft).replace(path)
        except BaseException:
            Path(draft).unlink(missing_ok=True)
            raise
        REAL_FILES.sync_directory(path.parent)


def inherited_settings(record: DeploymentRecord | None) -> dict[str, Any]:
    """Return a deployment's settings, without those for rehearsals, a pause and `fail_fast`."""
    known = Settings.model_fields.keys() - {"faults", "rehearsal", "paused", "fail_fast"}
    found = record.all_settings if record else {}
    return {name: value for name, value in found.items() if name in known}
