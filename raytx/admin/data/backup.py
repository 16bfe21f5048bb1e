"""Backups and copies of a deployment.

A backup goes to a new data directory, and can be taken while the deployment is up or down. A copy
moves a stopped deployment from a directory into PostgreSQL, or back. The new directory is built
under a temporary name and renamed when it is complete, so an interrupted backup or copy never has
the target's name.
"""

import errno
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

import msgspec

from raytx.admin.audit.auditor import AuditReport, audit
from raytx.application.app import App
from raytx.application.participant import refuse_own_tables
from raytx.definitions.service_kind import ServiceKind
from raytx.deploy.code_copy import duplicate_code, fetch_code, pack_code
from raytx.deploy.databases.own_databases import deployed_databases
from raytx.deploy.successor import note_copy
from raytx.errors import DefiniteError, ErrorCode, RaytxError, config_error, unreachable_error
from raytx.orchestrator.transaction_log.queries import counts_of
from raytx.orchestrator.transaction_log.reader import LogReader, ReadPosition
from raytx.storage.contents import digest_of
from raytx.storage.data_directory import DataDirectory
from raytx.storage.place import (
    NEXT_SAMPLE,
    WEBHOOKS,
    DeploymentRecord,
    Manifest,
    Place,
    of_copy,
    stopped,
)
from raytx.storage.postgres.url import find_url
from raytx.storage.restores import BACKUP_NOTE
from raytx.storage.sqlite.disk import REAL_FILES
from raytx.storage.sqlite.file_system import danger_of, unsafe_file_system
from raytx.storage.sqlite.snapshots import QuerySnapshot, take_snapshots
from raytx.storage.sqlite.tables import SqliteSql
from raytx.storage.system import sync_file
from raytx.storage.tables import LOG_KIND, StoreError

# A callback that receives the database being copied, the bytes copied so far, and the total.
Progress = Callable[[str, int, int], None]

# A backup stops when the deployment's disk has less free space than this.
ROOM_BYTES: Final = 64 << 20
MARKER: Final = BACKUP_NOTE
OWN_DATABASE: Final = "the database of DatabaseService"
_UNFINISHED: Final = ".unfinished-"


class Backup(msgspec.Struct, frozen=True):
    """A description of a complete backup, which is also stored in the backup's `backup.json`.

    All databases reflect the same point in time, `taken_ms` (Unix ms). Running `raytx up` on the
    backup finishes the `open` transactions. `left_out` describes the app's data that the backup
    does not contain. `last_record` is the sequence of the log's newest record.
    """

    source: str
    taken_ms: int
    transactions: int
    open: int
    bytes: int
    seconds: float
    left_out: list[str] = []
    last_record: int = 0


def back_up(place: Place, target: Path, progress: Progress, left_out: Sequence[str] = ()) -> Backup:
    """Take a point-in-time copy of a deployment. A running deployment is not blocked.

    The target is a new or empty local directory. Raises E_DATA_DIR if the target is unusable or its
    disk is full, and E_STORE_REFUSED if a database cannot be read. A failed backup is removed.
    """
    began_s = time.monotonic()
    with draft_of(place.path, target, "backup") as draft:
        copy = DataDirectory(draft)
        if isinstance(place, DataDirectory):
            taken_ms, copied = _copy_files(place, copy, progress)
        else:
            taken_ms = time.time_ns() // 1_000_000
            with loaded(place, copy, lambda kind: progress(kind, 0, 0)):
                copied = sum(path.stat().st_size for path in draft.glob("*/*.sqlite"))
        with closing(REAL_FILES.connect(copy.log_path, "rw")) as connection:
            log = SqliteSql(connection)
            counts = counts_of(log)
            last_record = log.value("SELECT value FROM meta WHERE name = 'last_record'")
        backup = Backup(
            source=place.data,
            taken_ms=taken_ms,
            transactions=sum(counts.values()),
            open=sum(counts.values()) - counts["committed"] - counts["aborted"],
            bytes=copied,
            seconds=round(time.monotonic() - began_s, 2),
            left_out=[*left_out, *own_databases_of(place)],
            last_record=last_record,
        )
        copy.write_note(MARKER, backup)
    return backup


class _Moment(msgspec.Struct):
    """Point-in-time snapshots of the databases in a data directory.

    The snapshots are sorted by size, so that the smallest is copied and released first.
    """

    taken_ms: int
    manifest: Manifest
    record: DeploymentRecord | None
    snapshots: list[QuerySnapshot]


def _copy_files(
    directory: DataDirectory, copy: DataDirectory, progress: Progress
) -> tuple[int, int]:
    """Copy a data directory page by page, and return the snapshot time and the bytes copied."""
    # Copy the webhook positions before the log. Otherwise the positions could count an outcome as
    # sent although its transaction is still undecided in the copy.
    if directory.webhooks_path.is_file():
        shutil.copy(directory.webhooks_path, copy.path)
    moment = _take_moment(directory, copy.path)
    with ExitStack() as stack:
        for snapshot in moment.snapshots:
            stack.callback(snapshot.close)
        # Write the manifest first, so that raytx refuses to open a partial backup. The manifest of
        # a partial backup lists databases that are missing.
        copy.write_manifest(moment.manifest)
        copied = _copy_databases(directory, copy.path, moment.snapshots, progress)
    if moment.record is not None:
        copy.write_record(stopped(moment.record))
    if (directory.path / NEXT_SAMPLE).is_file():
        shutil.copy(directory.path / NEXT_SAMPLE, copy.path)
    return moment.taken_ms, copied


def _take_moment(directory: DataDirectory, draft: Path) -> _Moment:
    """Take snapshots of all databases, and copy the code that was deployed at that moment."""
    while True:
        manifest = directory.manifest()
        record = directory.record()
        if manifest is None:
            raise DefiniteError(
                ErrorCode.DATA_DIR, f"{directory.path}: no deployment has ever run there"
            )
        code = record.code if record else ""
        if code:
            duplicate_code(directory.path, draft, code)
        paths = [directory.log_path, *map(directory.service_path, manifest.services)]
        snapshots = take_snapshots(paths)
        taken_ms = time.time_ns() // 1_000_000
        now_manifest = directory.manifest()
        now_record = directory.record()
        # The snapshots are usable only if no service was added and no code was deployed in the
        # meantime.
        if (now_manifest, now_record.code if now_record else "") == (manifest, code):
            snapshots.sort(key=lambda snapshot: snapshot.size)
            # Use the newer record, because a run that started serving in the meantime has stored
            # its flow definitions in that record.
            return _Moment(taken_ms, manifest, now_record, snapshots)
        for snapshot in snapshots:
            snapshot.close()


def _copy_databases(
    directory: DataDirectory, draft: Path, snapshots: list[QuerySnapshot], progress: Progress
) -> int:
    """Copy all databases, and return their total size in bytes."""
    sizes = [snapshot.size for snapshot in snapshots]
    total = sum(sizes)
    done = 0
    _check_room(directory, draft, total)
    for snapshot, size in zip(snapshots, sizes, strict=True):
        place = draft / snapshot.path.relative_to(directory.path)
        place.parent.mkdir(mode=0o700, exist_ok=True)

        def copied(count: int, name: str = place.stem, before: int = done) -> None:
            _check_room(directory, draft, 0)
            progress(name, before + count, total)

        snapshot.copy(place, copied)
        snapshot.close()
        done += size
    return total


def _check_room(directory: DataDirectory, draft: Path, needed: int) -> None:
    """Stop the backup before the deployment's disk fills up.

    A deployment with a full disk would refuse new transactions.

    The write-ahead logs grow while their databases are being copied, and applying the logs
    afterwards takes more space.
    """
    logs = sum(path.stat().st_size for path in directory.path.glob("*/*.sqlite-wal"))
    shared = draft.stat().st_dev == directory.path.stat().st_dev
    own = ROOM_BYTES + logs
    needs = {draft: needed + own} if shared else {draft: needed, directory.path: own}
    for path, bytes_needed in needs.items():
        free = REAL_FILES.free_bytes(path)
        if free < bytes_needed:
            raise OSError(
                errno.ENOSPC,
                f"the disk of {path.parent} has {free >> 20} MiB free, and {bytes_needed >> 20} "
                "MiB are needed: make room, or name a directory on another disk",
            )


class Copied(msgspec.Struct, frozen=True):
    """The result of a complete copy.

    It contains the audits of the original and of the copy, and describes the data that was left
    out.
    """

    source: str
    target: str
    before: AuditReport
    after: AuditReport
    left_out: list[str] = []


def copy_deployment(
    source: Place,
    target: Place,
    app: App,
    progress: Callable[[str], None],
    *,
    tables_match: bool = False,
    is_move: bool = False,
) -> Copied:
    """Audit a stopped deployment, copy it, compare every row, and audit the copy.

    The target is a new or empty directory or schema. Besides the transactions and the state, it
    receives the idempotency keys, operator actions, settings and webhook progress. With
    `tables_match`, the caller confirms that the target database has the tables of each `SqlService`
    as they were at the source's last commit. With `is_move`, the source refuses to start from then
    on. After a `DefiniteError`, the copy has been removed. After E_UNREACHABLE, the copy is either
    absent, or complete but perhaps unchecked.
    """
    if source.running() is not None:
        raise DefiniteError(
            ErrorCode.DATA_DIR_IN_USE,
            f"FROM: a deployment is running on {source.data}: stop it first (`raytx down`, or "
            "end the program that started it)",
        )
    if target.exists():
        raise DefiniteError(
            ErrorCode.DATA_DIR,
            f"TO: {target.data} already has a deployment: name a new directory or ?schema=NAME",
        )
    if not target.is_shared:
        refuse_own_tables(
            app.services, "it cannot be copied into a directory: give a PostgreSQL URL as TO"
        )
    with ExitStack() as stack:
        stack.callback(source.lock().release)
        copied = _copy_checked(source, target, app, progress, tables_match=tables_match)
        try:
            note_copy(source, target, time.time_ns() // 1_000_000, is_move=is_move)
        except RaytxError as error:
            raise unreachable_error(
                f"the copy at {target.data} is complete, but the source could not be marked as "
                f"copied ({error.message}): make sure that nothing starts {source.data} again"
            ) from error
    return copied


def _copy_checked(
    source: Place, target: Place, app: App, progress: Callable[[str], None], *, tables_match: bool
) -> Copied:
    with ExitStack() as stack:
        # The copy appears atomically, because a database is filled in one transaction, and a
        # directory is renamed only when it is complete.
        draft = target
        if not target.is_shared:
            draft = DataDirectory(stack.enter_context(draft_of(source.path, target.path, "copy")))
        progress("auditing the original")
        before = _audited(source, app, "FROM")
        left_out = own_tables_of(app)
        # If the target is only another schema of the same database, the app's tables stay where
        # they are, so they need no confirmation unless a transaction is open.
        if left_out and not tables_match and (before.open or not _same_tables(source, target)):
            raise config_error(
                f"the copy would leave out {' and '.join(left_out)}. If the tables and the ledger "
                "are from different points in time, steps would be applied or rolled back twice. "
                "Restore those tables in the target database (TO) as they were at the last commit "
                "of the source (FROM), then pass --tables-match to confirm that they match"
            )
        source.record_failover()
        with loaded(source, draft, lambda kind: progress(f"copying {kind}")):
            progress("comparing every row")
            _compare(source, draft)
            progress("auditing the copy")
            after = _audited(draft, app, "the copy")
    return Copied(source.data, target.data, before, after, left_out + own_databases_of(source))


def own_databases_of(place: Place) -> list[str]:
    return [f"{OWN_DATABASE} {name!r}" for name in deployed_databases(place)]


def own_tables_of(app: App) -> list[str]:
    return [
        f"the tables of SqlService {service.name!r}"
        for service in app.services
        if service.raytx_kind is ServiceKind.SQL
    ]


@contextmanager
def loaded(source: Place, target: Place, progress: Callable[[str], None]) -> Iterator[None]:
    """Fill an empty data location from another, and empty it again if the `with` block fails."""
    # Read the webhook positions before the log. Otherwise the positions could count an outcome as
    # sent although its transaction is still undecided in the copy.
    webhooks = source.read_note(WEBHOOKS)
    backup = source.read_note(BACKUP_NOTE)
    with source.read_all() as snapshots:
        # Copy the code first, because a reload could replace and delete the code while the rows are
        # being copied.
        record = source.record()
        archive = _copy_code(source, target, record.code) if record else None
        manifest = target.load(snapshots, progress)
        log = LogReader(snapshots[LOG_KIND])
    try:
        if record is not None:
            target.write_record(of_copy(record))
            if archive is not None:
                target.store_code(record.code, archive)
        if webhooks is not None and webhooks["log"] == log.uuid:
            sent = log.resume(ReadPosition(webhooks.get("history", 0), webhooks["sequence"]))
            target.write_note(
                WEBHOOKS, webhooks | {"log": manifest.log, "history": 0, "sequence": sent.sequence}
            )
        if backup is not None:
            # The copy of a backup is a backup too.
            target.write_note(BACKUP_NOTE, backup)
        if (source.path / NEXT_SAMPLE).is_file():
            shutil.copy(source.path / NEXT_SAMPLE, target.path)
        yield
    except BaseException:
        target.unload()
        raise


def _same_tables(source: Place, target: Place) -> bool:
    """Whether handlers see the same tables at both locations.

    This is the case if the two URLs differ only in `schema`.
    """
    one = find_url(source.data)
    other = find_url(target.data)
    return one is not None and other is not None and one.conninfo == other.conninfo


def _copy_code(source: Place, target: Place, digest: str) -> bytes | None:
    """Copy the deployed code and return it as an archive, or return None if there are no files."""
    code = fetch_code(source, digest)
    if code is None:
        return None
    duplicate_code(source.path, target.path, digest)
    return source.code_archive(digest) or pack_code(target.path, code)


def _audited(place: Place, app: App, which: str) -> AuditReport:
    report = audit(place.path, app, with_databases=False)
    if report.first_violation is not None:
        raise DefiniteError(
            ErrorCode.STORE_REFUSED,
            f"the audit of {which} found {report.violations} violations, so nothing was copied. "
            f"The first violation is: {report.first_violation.text}. Run `raytx audit` to see "
            "them all",
        )
    return report


def _compare(source: Place, target: Place) -> None:
    with source.read_all() as originals, target.read_all() as copies:
        for kind, original in originals.items():
            if kind not in copies or digest_of(kind, original) != digest_of(kind, copies[kind]):
                raise DefiniteError(
                    ErrorCode.STORE_REFUSED,
                    f"the copy of {kind} differs from the original, so the copy was removed: make "
                    "sure that nothing is running at either location, and copy again",
                )


def _problem_of(source: Path, target: Path, what: str, *, has_databases: bool) -> str:
    """Return the reason why a directory cannot be the target, or "" if it can."""
    problem = ""
    if target.is_relative_to(source):
        problem = f"it is inside the data directory {source}: name another location"
    elif target.exists() and not target.is_dir():
        problem = "it is a file: name a new directory"
    elif target.is_dir() and any(target.iterdir()):
        problem = "it is not empty: name a new directory"
    elif target.is_mount():
        problem = "a file system is mounted there: name a new directory inside it"
    elif not target.parent.is_dir():
        problem = f"there is no directory {target.parent}: create it first"
    elif has_databases and (kind := unsafe_file_system(target)):
        problem = (
            f"it is on {kind}, {danger_of(kind)}: name a directory on a disk of this machine, and "
            f"copy the complete {what} from there"
        )
    return problem


@contextmanager
def draft_of(
    source: Path, target: Path, what: str, *, has_databases: bool = True
) -> Iterator[Path]:
    """Create a draft directory, which becomes the target on success and is removed on failure."""
    target = target.expanduser().resolve()
    draft = None
    try:
        problem = _problem_of(source.resolve(), target, what, has_databases=has_databases)
    except OSError as error:
        problem = f"it cannot be read ({error.strerror})"
    if problem:
        raise _refused(what, target, problem)
    try:
        draft = Path(tempfile.mkdtemp(prefix=f"{target.name}{_UNFINISHED}", dir=target.parent))
        # The lock distinguishes the draft of a running backup from the draft of a killed backup.
        lock = DataDirectory(draft).lock()
        try:
            yield draft
            if not has_databases:
                (draft / "lock").unlink()
            _sync(draft)
            draft.rename(target)
            REAL_FILES.sync_directory(target.parent)
        finally:
            lock.release()
    except StoreError as error:
        raise _refused(what, target, f"the databases cannot be copied: {error}") from error
    except OSError as error:
        reason = error.strerror or str(error)
        if error.errno in (errno.ENOTEMPTY, errno.EEXIST):
            reason = "another program has written there in the meantime"
        place = target.parent if draft is None else "it"
        raise _refused(what, target, f"{place} cannot be written: {reason}") from error
    finally:
        if draft is not None:
            shutil.rmtree(draft, ignore_errors=True)


def unfinished_backups(folder: Path) -> list[Path]:
    """Return the draft directories that killed backups and copies have left in a folder."""
    return [
        path
        for path in sorted(folder.glob(f"*{_UNFINISHED}*"))
        if path.is_dir() and not DataDirectory(path).is_taken()
    ]


def _sync(draft: Path) -> None:
    for folder, _, names in os.walk(draft):
        for name in names:
            path = Path(folder, name)
            if not path.is_symlink():
                fd = os.open(path, os.O_RDONLY)
                try:
                    sync_file(fd)
                finally:
                    os.close(fd)
        REAL_FILES.sync_directory(Path(folder))


def _refused(what: str, target: Path, reason: str) -> DefiniteError:
    return DefiniteError(ErrorCode.DATA_DIR, f"{what} {target}: {reason}")
