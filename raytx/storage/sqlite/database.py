"""SQLite databases with one owner, used by the transaction log and by every service.

The deployment creates a database once, durably; an actor only opens it. Only one process writes to
a database at a time. A lock file keeps other writers out, and every write transaction checks the
owner epoch that is stored in the database. Any number of processes may read the database meanwhile.

A database is refused if it is missing, damaged, of another kind, or older than its high-water mark.
A database without a mark is refused too. The mark is created before the database, so a missing mark
means that files were moved.
"""

import contextlib
import errno
import sqlite3
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal

import msgspec

from raytx.errors import DefiniteError, ErrorCode
from raytx.histogram import BOUNDS_OF_COMMITS_MS, Histogram
from raytx.storage.owner_lock import LockedError
from raytx.storage.sqlite.checkpoint import WAL_PAGES_FULL, WriteAheadLog
from raytx.storage.sqlite.disk import REAL_FILES, Files, Lock, is_left_open
from raytx.storage.sqlite.disk_failure import (
    RESERVED_BYTES,
    CopyError,
    ReservedSpace,
    complete_copy_path,
    has_failed,
    is_full,
    is_io_error,
    lacks_index,
    name_cause,
    note_failure,
    replace_failed,
)
from raytx.storage.sqlite.file_system import is_same_machine, this_machine
from raytx.storage.sqlite.high_water_mark import HighWaterMark, create_mark, mark_path, read_mark
from raytx.storage.sqlite.migrations import (
    FIRST_SCHEMA,
    Migration,
    MigrationError,
    can_open_as_is,
    incompatible,
    migrate,
    refuse_newer,
    up_to,
)
from raytx.storage.tables import StoreError
from raytx.telemetry.event_log import log_event
from raytx.wire.runs import is_fence

SQLITE_VERSION = sqlite3.sqlite_version_info
# Every database has this table. It stores the values named below, plus any values that are specific
# to the kind of database.
_META_TABLE = "CREATE TABLE meta (name TEXT PRIMARY KEY, value) WITHOUT ROWID;"
_GET_META = "SELECT value FROM meta WHERE name = ?"
_META_TYPES = {"kind": str, "uuid": str, "schema": int, "epoch": int, "sequence": int}
# These are set on every open, because another program may have changed the file's settings.
_PRAGMAS = (
    "PRAGMA journal_mode = WAL",
    "PRAGMA synchronous = FULL",
    # The cache size is in KiB. It limits memory use regardless of the size of the database.
    "PRAGMA cache_size = -24576",
    "PRAGMA journal_size_limit = 67108864",
    "PRAGMA temp_store = MEMORY",
)
_BEGIN_SNAPSHOT = (
    "PRAGMA query_only = 1",
    "PRAGMA cache_size = -8192",
    "BEGIN",
    # The first read of a transaction fixes its snapshot.
    "SELECT value FROM meta WHERE name = 'uuid'",
)
# Larger files skip SQLite's quick check, which would keep callers waiting too long.
QUICK_CHECK_BYTES_MAX = 64 << 20
# Access errors, which do not imply that the file is damaged.
_ACCESS_ERRORS = frozenset(
    {
        sqlite3.SQLITE_CANTOPEN,
        sqlite3.SQLITE_READONLY,
        sqlite3.SQLITE_PERM,
        sqlite3.SQLITE_IOERR,
        sqlite3.SQLITE_BUSY,
    }
)
_GIVE_BACK = (
    "make the user that runs raytx the owner of the directory and its files, then start again"
)
_REMEDIES = {
    errno.EMFILE: "raise the process's limit of open files, then start again",
    errno.ENFILE: "raise the system's limit of open files, then start again",
    errno.EROFS: "make the file system writable, then start again",
    errno.EACCES: _GIVE_BACK,
    errno.EPERM: _GIVE_BACK,
}


def create_database(
    path: Path,
    schema_sql: str,
    kind: str,
    files: Files = REAL_FILES,
    migrations: tuple[Migration, ...] = (),
    *,
    schema: int | None = None,
) -> str:
    """Create a database durably, or find the existing one, and return its permanent uuid.

    This function can be called again after a crash. `schema_sql` creates the first schema, apart
    from the table `meta`. A new database gets the `migrations` up to `schema`, by default all.
    Raises E_STORE_REFUSED if files exist but do not form a complete database of this kind, and
    E_DATA_DIR if the directory cannot be written.
    """
    try:
        if files.identity(path):
            return _existing_uuid(path, kind, files, migrations)
        _refuse_remnants(path, files)
        files.make_directory(path.parent)
        return _create(path, schema_sql, kind, files, up_to(schema, migrations))
    except (OSError, sqlite3.OperationalError) as error:
        name_cause(files, path, error)
        raise DefiniteError(ErrorCode.DATA_DIR, f"cannot create {path}: {error}") from error


def _existing_uuid(path: Path, kind: str, files: Files, migrations: tuple[Migration, ...]) -> str:
    with contextlib.closing(open_reader(path, files)) as connection:
        found = _checked_meta(connection, path, kind)
    refuse_newer(path, found["schema"], migrations)
    return str(found["uuid"])


def _refuse_remnants(path: Path, files: Files) -> None:
    """Refuse to create a database beside a lost database's files, as that would hide the loss."""
    for suffix in ("-wal", "-shm"):
        if files.identity(path.with_name(path.name + suffix)):
            raise refused(path, f"it is missing, but {path.name + suffix} is still there")
    with contextlib.suppress(OSError, ValueError):
        _, sequence = read_mark(mark_path(path), files)
        if sequence > 0:
            raise refused(
                path, f"it is missing, but its high-water mark shows that it had {sequence} commits"
            )


def _create(
    path: Path, schema_sql: str, kind: str, files: Files, migrations: tuple[Migration, ...]
) -> str:
    uuid = files.new_uuid()
    draft = path.with_name(path.name + ".new")
    for suffix in ("", "-wal", "-shm"):
        files.remove(draft.with_name(draft.name + suffix))
    files.open(draft, create=True).close()
    with contextlib.closing(files.connect(draft, "rw")) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.executescript("BEGIN IMMEDIATE;" + _META_TABLE + schema_sql)
        schema = migrate(connection, FIRST_SCHEMA, migrations)
        first = {"uuid": uuid, "kind": kind, "schema": schema, "epoch": 0, "sequence": 0}
        connection.executemany("INSERT INTO meta VALUES (?, ?)", first.items())
        connection.execute("COMMIT")
        # Checkpoint explicitly, because SQLite ignores errors in the checkpoint that it runs on
        # closing.
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    with contextlib.closing(files.open(draft)) as file:
        file.sync()
    # Create the high-water mark before the rename, so that a database never exists without a mark.
    create_mark(mark_path(path), uuid, files)
    files.sync_directory(path.parent)
    files.rename(draft, path)
    files.sync_directory(path.parent)
    return uuid


class OwnedDatabase:
    """An existing database, open for its only writer; use it from one thread at a time.

    Opening applies the missing `migrations`, and checks `expected_uuid` if one is given. Opening
    raises E_STORE_REFUSED for a permanent failure, and `sqlite3.Error` or `OSError` for a failure
    that can be retried. `reserved_bytes` of disk space are reserved to finish transactions on a
    full disk.

    `connection` is in autocommit mode: write only between `begin` and `commit`. `epoch` rises at
    every opening, `restarts` counts the earlier openings in this run, and `sequence` counts the
    synced commits without gaps.
    """

    def __init__(
        self,
        path: Path,
        kind: str,
        run: str,
        *,
        expected_uuid: str = "",
        files: Files = REAL_FILES,
        reserved_bytes: int = RESERVED_BYTES,
        migrations: tuple[Migration, ...] = (),
    ) -> None:
        self.path = path
        self.files = files
        self._migrations = migrations
        self.commit_ms = Histogram(BOUNDS_OF_COMMITS_MS)
        with contextlib.ExitStack() as undo:
            self._lock = _acquire_lock(path, files)
            undo.callback(self._lock.release)
            _replace_failed(path, files)
            self._mark = _open_mark(path, files)
            undo.callback(self._mark.close)
            self._failed = False
            self._committed = False
            self.connection = _connect(path, files)
            undo.callback(self._disconnect)
            _check_pages(self.connection, path, files)
            self.uuid = _check(self.connection, path, kind, self._mark, expected_uuid)
            refuse_newer(path, self.meta("schema"), migrations)
            self.sequence: int = self.meta("sequence")
            # The number of commits after `sequence`, and whether SQLite still syncs every commit.
            self._unsynced = 0
            self._syncs_commits = True
            self._reserved = ReservedSpace(files, path, reserved_bytes)
            self.wal = WriteAheadLog(self.connection, path, files)
            undo.callback(self.wal.close)
            self.epoch, self.restarts = self._take_over(run)
            undo.pop_all()

    def begin(self) -> None:
        """Start a write transaction, after a checkpoint if one is due.

        Running the checkpoint here avoids delaying the answers to the previous commit. After any
        error this process must exit. E_STORE_REFUSED means that another process has become the
        owner.
        """
        if self.wal.is_due():
            self._checkpoint()
        self.connection.execute("BEGIN IMMEDIATE")
        self.confirm()

    def confirm(self) -> None:
        """Roll back and raise E_STORE_REFUSED if another process has become the owner."""
        if self.meta("epoch") != self.epoch:
            self.rollback()
            raise refused(self.path, f"a successor has taken it over from epoch {self.epoch}")

    def commit(self, *, sync: bool = True) -> None:
        """Commit the transaction; with `sync`, make it durable and raise the high-water mark.

        SQLite cannot change its `synchronous` level within a transaction. The first commit without
        `sync` is therefore still synced, and from then on this class syncs the write-ahead log
        itself. Until then, no reader sees a commit before it is durable.

        After an error the outcome is unknown, and this process must exit without answering.
        """
        sequence = self.sequence + self._unsynced + 1
        began_s = time.perf_counter()
        try:
            self.set_meta("sequence", sequence)
            self.connection.execute("COMMIT")
            if self._syncs_commits:
                self.sequence = sequence
                self._raise_mark()
            else:
                self._unsynced += 1
            if not sync and self._syncs_commits:
                self.connection.execute("PRAGMA synchronous = NORMAL")
                self._syncs_commits = False
        except (sqlite3.Error, OSError) as error:
            self._note(error)
            if lacks_index(error):
                # Release the reserved space, because the next owner needs free space to open the
                # database.
                self._reserved.release(error)
            raise
        if sync:
            self.sync()
        self._committed = True
        self.commit_ms.observe((time.perf_counter() - began_s) * 1_000)

    @property
    def is_synced(self) -> bool:
        return not self._unsynced

    def sync(self) -> None:
        """Make all commits durable, then raise the high-water mark; errors are as for `commit`."""
        if self._unsynced:
            with self._syncing():
                self.wal.sync()
                self.sequence = self.sequence + self._unsynced
                self._unsynced = 0
                self._raise_mark()

    def rollback(self) -> None:
        if self.connection.in_transaction:
            self.connection.execute("ROLLBACK")

    def has_room(self, now_ms: int) -> bool:
        """Whether new work may begin: the reserved space is held, or could be reserved again.

        Reserving is retried once a second; `now_ms` may come from any clock.
        """
        if self._reserved.is_due(now_ms) and self._checkpoint() and self._reserved.refill():
            self.wal.limit(self.files.wal_pages)
        return self._reserved.held

    def make_room(self, error: BaseException) -> bool:
        """Release the reserved space if the error means a full disk. Call this after a rollback.

        Returns whether the failed work can be retried. The retry must not begin any new
        transactions.
        """
        name_cause(self.files, self.path, error)
        if not is_full(error) or not self._reserved.release(error):
            return False
        self.wal.limit(min(WAL_PAGES_FULL, self.files.wal_pages))
        return True

    def run_alone(self, statement: str) -> list[Any]:
        """Run a statement that cannot be part of a transaction, such as VACUUM."""
        try:
            return self.connection.execute(statement).fetchall()
        except sqlite3.Error as error:
            self._note(error)
            raise

    def meta(self, name: str, default: Any = None) -> Any:
        row = self.connection.execute(_GET_META, (name,)).fetchone()
        return default if row is None else row[0]

    def set_meta(self, name: str, value: str | int | bytes) -> None:
        self.connection.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (name, value))

    def close(self) -> None:
        """Release the database. After a disk error, leave its files as a crash would."""
        with contextlib.ExitStack() as undo:
            undo.callback(self._unlock)
            undo.callback(self._mark.close)
            try:
                self.rollback()
                if not self._failed:
                    self._checkpoint()
            finally:
                self.wal.close()
                self._disconnect()
            if not self._failed:
                self._sync_mark_and_directory()

    def _unlock(self) -> None:
        # Keep the lock until the process exits if the failed file is still open here.
        if not is_left_open(self.connection):
            self._lock.release()

    def _take_over(self, run: str) -> tuple[int, int]:
        """Become the database's owner, and return the new epoch and the number of restarts.

        The reserved space is used if the disk is full.
        """
        try:
            return self._raise_epoch(run)
        except (sqlite3.Error, OSError) as error:
            self.rollback()
            if not self.make_room(error):
                raise
            return self._raise_epoch(run)
        except MigrationError as error:
            self.rollback()
            raise incompatible(
                self.path, f"{error}; nothing was changed: use the program that wrote the database"
            ) from error

    def _raise_epoch(self, run: str) -> tuple[int, int]:
        """Commit a higher owner epoch, which fences earlier owners.

        The commit includes a real fsync, so afterwards no reply depends on a page that an earlier
        process wrote but never synced. Missing migrations run in the same transaction, so the
        database has either the old schema or the new one, and only its owner migrates it.
        """
        self.connection.execute("BEGIN IMMEDIATE")
        self._check_machine(run)
        found = schema = self.meta("schema")
        if not (is_fence(run) and can_open_as_is(found, self._migrations)):
            schema = migrate(self.connection, found, self._migrations)
        self.set_meta("schema", schema)
        epoch = self.meta("epoch") + 1
        before = self.meta("opens", 0) if self.meta("run") == run else 0
        opens = before + 1 if type(before) is int else 1
        for name, value in (("epoch", epoch), ("run", run), ("opens", opens)):
            self.set_meta(name, value)
        self.commit()
        self._sync_mark_and_directory()
        if schema != found:
            log_event("migrated", message=f"{self.path.name}: from schema {found} to {schema}")
        return epoch, opens - 1

    def _check_machine(self, run: str) -> None:
        """Refuse a second machine that opens a database on a network file system within one run.

        Machines do not share the index of the write-ahead log, so the second one may read old
        pages.
        """
        kind = self.files.network(self.path)
        if not kind:
            return
        here = this_machine()
        if self.meta("run") == run and not is_same_machine(self.meta("machine", ""), here):
            raise DefiniteError(
                ErrorCode.STORE_REFUSED,
                f"{self.path}: it is on {kind}, and another machine has opened it since the "
                "deployment was started. SQLite databases must not be opened by several "
                "machines: stop the deployment, and give `store_resource` to one node",
            )
        self.set_meta("machine", here)

    def _checkpoint(self) -> bool:
        """Run a checkpoint, and return whether there was room for it.

        If there was no room, the write-ahead log still has every commit. While readers keep the log
        from being copied, the disk counts as full as soon as there is no room to copy the whole log
        into the database.
        """
        self.sync()
        try:
            self.wal.checkpoint()
            held = self.wal.pinned_bytes
            if held and held > self.files.free_bytes(self.path):
                why = (
                    f"its write-ahead log has grown to {held >> 20} MiB, because a process is "
                    "reading it"
                )
                self.make_room(OSError(errno.ENOSPC, why))
                return False
        except sqlite3.Error as error:
            self._note(error)
            if not is_full(error):
                raise
            self.make_room(error)
            return False
        return True

    def _raise_mark(self) -> None:
        try:
            self._mark.write(self.sequence)
        except OSError as error:
            # On a full disk the mark lags behind until the next commit, which does no harm.
            if not is_full(error):
                raise

    def _disconnect(self) -> None:
        if self._failed:
            self.files.abandon(self.connection, self.path)
        else:
            self.connection.close()

    def _sync_mark_and_directory(self) -> None:
        """Sync the mark, and the directory that contains the write-ahead log.

        SQLite also syncs the directory of a new log, but ignores errors in that sync.
        """
        with self._syncing():
            self._mark.sync()
            self.files.sync_directory(self.path.parent)

    @contextlib.contextmanager
    def _syncing(self) -> Iterator[None]:
        """Note the failure of a sync in the `with` block.

        A sync that fails for lack of space (a thin volume, a server's quota) is raised as EIO
        instead of as a full disk, because any failed sync leaves pages wrongly marked as clean.
        """
        try:
            yield
        except OSError as error:
            if is_full(error):
                error.errno = errno.EIO
            self._note(error)
            raise

    def _note(self, error: Exception) -> None:
        """Find an error's cause, and leave a note if the next owner must copy the database.

        A failed write alone loses nothing. If the disk accepts other writes again, the next owner
        continues with the same file, unless that file has accepted no commit at all.
        """
        known = name_cause(self.files, self.path, error)
        if is_io_error(error) and (known or not self._committed):
            self._failed = True
            note_failure(self.files, self.path, error)


def lock_path(path: Path) -> Path:
    return path.with_name(path.name + ".lock")


def _acquire_lock(path: Path, files: Files) -> Lock:
    try:
        if not files.identity(path):
            raise refused(path, "it is missing")
        return files.lock(lock_path(path))
    except LockedError as error:
        raise refused(path, f"another process owns it: {error}") from error
    except OSError as error:
        if _may_pass(error):
            raise
        raise unusable(path, error) from error


def _replace_failed(path: Path, files: Files) -> None:
    try:
        replace_failed(files, path)
    except sqlite3.Error as error:
        name_cause(files, path, error)
        raise
    except (CopyError, FileNotFoundError, ValueError) as error:
        raise refused(path, f"its disk has failed, and it cannot be copied: {error}") from error


def _open_mark(path: Path, files: Files) -> HighWaterMark:
    try:
        return HighWaterMark(mark_path(path), files)
    except FileNotFoundError:
        raise refused(path, f"its high-water mark {mark_path(path).name} is missing") from None
    except ValueError as error:
        raise refused(
            path, f"its high-water mark {mark_path(path).name} is unreadable: {error}"
        ) from error
    except OSError as error:
        raise unusable(mark_path(path), error) from error


def _connect(path: Path, files: Files) -> sqlite3.Connection:
    try:
        connection = files.connect(path, "rw")
    except sqlite3.Error as error:
        raise unusable(path, error) from error
    with contextlib.ExitStack() as undo, refuse_damaged(path):
        undo.callback(connection.close)
        for pragma in _PRAGMAS:
            connection.execute(pragma)
        undo.pop_all()
    return connection


def _check_pages(connection: sqlite3.Connection, path: Path, files: Files) -> None:
    with refuse_damaged(path):
        connection.execute("SELECT name, value FROM meta").fetchall()
        if files.size(path) > QUICK_CHECK_BYTES_MAX:
            return
        # The check reads every page, and would otherwise leave the cache full of old pages.
        (cache_size,) = connection.execute("PRAGMA cache_size").fetchone()
        connection.execute("PRAGMA cache_size = -1024")
        (answer,) = connection.execute("PRAGMA quick_check(1)").fetchone()
        connection.execute(f"PRAGMA cache_size = {cache_size:d}")
    if answer != "ok":
        raise refused(path, f"it is damaged: {answer}")


def _check(
    connection: sqlite3.Connection, path: Path, kind: str, mark: HighWaterMark, expected_uuid: str
) -> str:
    """Refuse a damaged, outdated or substituted database; otherwise return its uuid."""
    found = _checked_meta(connection, path, kind)
    # If a page's ordering is corrupt, a scan finds rows that a lookup by key does not.
    for name in _META_TYPES:
        if connection.execute(_GET_META, (name,)).fetchone() != (found[name],):
            raise refused(path, f"it is damaged: its meta value {name!r} cannot be looked up")
    for whose, uuid in (
        ("the deployment's", expected_uuid or found["uuid"]),
        ("the one that its high-water mark belongs to", mark.uuid),
    ):
        if found["uuid"] != uuid:
            raise refused(
                path, f"it is a different database ({found['uuid']}) from {whose} ({uuid})"
            )
    if found["sequence"] < mark.sequence:
        raise refused(
            path,
            f"it is an older copy: it ends at commit {found['sequence']}, but its high-water mark "
            f"is at commit {mark.sequence}",
        )
    return str(found["uuid"])


def open_reader(path: Path, files: Files = REAL_FILES) -> sqlite3.Connection:
    """Open one snapshot of a database, with or without a live owner, or raise E_STORE_REFUSED."""
    try:
        _refuse_other_machine(path, files)
        before = files.identity(path)
        connection = _snapshot(path, files)
        if not files.identity(complete_copy_path(path)) and files.identity(path) == before:
            return connection
        connection.close()
    except OSError as error:
        raise unusable(path, error) from error
    raise unusable(
        path,
        "the database is being replaced by a copy after a disk error: start the deployment, or try "
        "again",
    )


def scratch_database() -> sqlite3.Connection:
    """A private temporary database: on disk once it grows, deleted when it is closed."""
    return sqlite3.connect("", isolation_level=None)


def _refuse_other_machine(path: Path, files: Files) -> None:
    """Refuse to read a database that another machine has open.

    Even a reader writes into the index of the write-ahead log, which machines do not share.
    """
    kind = files.network(path)
    holder = files.locked_elsewhere(lock_path(path)) if kind else ""
    if holder:
        raise DefiniteError(
            ErrorCode.STORE_REFUSED,
            f"{path}: it is on {kind}, and {holder} on another machine has it open. SQLite "
            "databases must not be opened by several machines: run this command on that machine",
        )


def _snapshot(path: Path, files: Files) -> sqlite3.Connection:
    if not files.identity(path):
        raise refused(path, "it is missing")
    failure: sqlite3.Error | None = None
    # Only a writer can recover a write-ahead log left by a crash, so "rw" mode is tried second.
    # That mode is skipped after a disk error, because a writer would copy the log into the failed
    # file on closing.
    modes: tuple[Literal["ro", "rw"], ...] = ("ro",) if has_failed(files, path) else ("ro", "rw")
    for mode in modes:
        try:
            with contextlib.ExitStack() as undo:
                connection = undo.enter_context(contextlib.closing(files.connect(path, mode)))
                for statement in _BEGIN_SNAPSHOT:
                    connection.execute(statement).fetchone()
                undo.pop_all()
                return connection
        except sqlite3.Error as error:
            failure = error
    raise refused(path, f"it cannot be read: {failure}")


def _checked_meta(connection: sqlite3.Connection, path: Path, kind: str) -> dict[str, Any]:
    found = dict(connection.execute("SELECT name, value FROM meta").fetchall())
    for name, expected in _META_TYPES.items():
        if type(found.get(name)) is not expected:
            raise refused(path, f"it is damaged: its meta value {name!r} is {found.get(name)!r}")
    if found.get("kind") != kind:
        raise refused(path, f"it is a database of kind {found.get('kind')!r}, not {kind!r}")
    if found["schema"] < FIRST_SCHEMA:
        raise refused(path, f"it is damaged: its meta value 'schema' is {found['schema']!r}")
    return found


@contextlib.contextmanager
def refuse_damaged(path: Path) -> Iterator[None]:
    """Raise E_STORE_REFUSED if the block reads damaged data; transient errors pass through."""
    try:
        yield
    except (sqlite3.Error, StoreError) as error:
        cause = error.__cause__ if isinstance(error, StoreError) else error
        if not isinstance(cause, sqlite3.Error) or _may_pass(cause):
            raise
        primary_code = getattr(cause, "sqlite_errorcode", 0) & 0xFF
        if primary_code in _ACCESS_ERRORS:
            raise unusable(path, cause) from error
        raise refused(path, f"it cannot be read: {cause}") from error
    except (TypeError, ValueError, msgspec.MsgspecError) as error:
        # A column holds a value of an unexpected type or format.
        raise refused(path, f"it is damaged: {type(error).__name__}: {error}") from error


def refused(path: Path, reason: str) -> DefiniteError:
    """Build the E_STORE_REFUSED for a damaged, lost or replaced file that must be restored."""
    return DefiniteError(
        ErrorCode.STORE_REFUSED,
        f"{path}: {reason}; restore the newest copy of the whole data directory, never a part of "
        "it",
    )


def unusable(path: Path, reason: Exception | str) -> DefiniteError:
    """Build the E_STORE_REFUSED for an undamaged file that cannot be opened at the moment."""
    remedy = _REMEDIES.get(getattr(reason, "errno", 0) or 0, "fix that, then start again")
    return DefiniteError(
        ErrorCode.STORE_REFUSED, f"{path}: it cannot be opened: {reason}; nothing is lost: {remedy}"
    )


def _may_pass(error: Exception) -> bool:
    """Whether the cause is transient, so that opening the database again can succeed."""
    return is_full(error) or is_io_error(error) or lacks_index(error)
