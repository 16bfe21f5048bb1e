"""Copy a stopped deployment to another place: from a directory into PostgreSQL, or back."""

from __future__ import annotations

import shutil
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

import msgspec

from raytx.orchestrator.admin.audit import AuditReport, audit
from raytx.orchestrator.admin.new_directory import checked_target, draft_of
from raytx.orchestrator.deploy.code_copy import FOLDER, fetch_code, pack_code
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.runtime.participant import refuse_own_tables
from raytx.orchestrator.storage.contents import digest_of
from raytx.orchestrator.storage.data_directory import DataDirectory
from raytx.orchestrator.storage.place import NEXT_SAMPLE, WEBHOOKS, Place, of_copy
from raytx.orchestrator.storage.postgres.url import find_url
from raytx.orchestrator.storage.tables import LOG_KIND
from raytx.orchestrator.transaction_log.reader import LogReader, Position

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raytx.orchestrator.runtime.app import App


class Copied(msgspec.Struct, frozen=True):
    """A complete copy, with the audits of the original and of itself, and what it lacks."""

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
) -> Copied:
    """Audit a deployment, copy it, compare every row, and audit the copy.

    Args:
        source: has a deployment that is stopped; it is only read.
        target: a new or empty directory or schema.
        app: the deployment's.
        progress: called with what is being done.
        tables_match: confirms that the target's database has the tables of each `SqlService` as
            they were at the source's last commit.

    Raises:
        DefiniteError: E_DATA_DIR_IN_USE, E_DATA_DIR, E_STORE_REFUSED, E_CONFIG; nothing is left of
            the copy.
        IndefiniteError: E_UNREACHABLE; the copy is complete and unchecked, or not there.
    """
    if source.running() is not None:
        raise DefiniteError(
            ErrorCode.DATA_DIR_IN_USE,
            f"FROM: a deployment runs on {source.data}: stop it first (`raytx down`)",
        )
    if target.exists():
        raise DefiniteError(
            ErrorCode.DATA_DIR,
            f"TO: {target.data} has a deployment already: name a new directory or ?schema=NAME",
        )
    if not target.is_shared:
        refuse_own_tables(app.services, "it cannot move into a directory: name a URL as TO")
    with ExitStack() as stack:
        stack.callback(source.lock().release)
        draft = stack.enter_context(_draft(source, target))
        progress("auditing the original")
        before = _audited(source, app, "FROM")
        left_out = own_tables_of(app)
        if left_out and not tables_match and (before.open or not _same_tables(source, target)):
            raise DefiniteError(
                ErrorCode.CONFIG,
                f"the copy would leave out {' and '.join(left_out)}. With tables of another moment "
                "than its ledger, steps would be applied or rolled back twice. Restore those "
                "tables in the database of TO as they were at the last commit of FROM, then "
                "confirm that with --tables-match",
            )
        with loaded(source, draft, lambda kind: progress(f"copying {kind}")):
            progress("comparing every row")
            _compare(source, draft)
            progress("auditing the copy")
            after = _audited(draft, app, "the copy")
    return Copied(source.data, target.data, before, after, left_out)


def own_tables_of(app: App) -> list[str]:
    """Describe the app's own tables, which no copy or backup contains."""
    return [f"the tables of SqlService {one.name!r}" for one in app.services if one.has_own_tables]


@contextmanager
def loaded(source: Place, target: Place, progress: Callable[[str], None]) -> Iterator[None]:
    """Give an empty place all that another one has; that is undone where the block fails."""
    # Before the log: otherwise it could count outcomes as sent that the copy has yet to decide
    webhooks = source.read_note(WEBHOOKS)
    with source.read_all() as snapshots:
        # Now: while the rows are copied, reloads may replace the code and delete it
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
            sent = log.resume(Position(webhooks.get("history", 0), webhooks["sequence"]))
            target.write_note(
                WEBHOOKS, webhooks | {"log": manifest.log, "history": 0, "sequence": sent.sequence}
            )
        if (source.path / NEXT_SAMPLE).is_file():
            shutil.copy(source.path / NEXT_SAMPLE, target.path)
        yield
    except BaseException:
        target.unload()
        raise


def _same_tables(source: Place, target: Place) -> bool:
    """Whether handlers find the same tables at both places: their URLs differ only in `schema`."""
    one, other = find_url(source.data), find_url(target.data)
    return one is not None and other is not None and one.conninfo == other.conninfo


def _copy_code(source: Place, target: Place, digest: str) -> bytes | None:
    """Copy the files of deployed code; returns their archive, None if there are none."""
    code = fetch_code(source, digest)
    if code is None:
        return None
    if not (copy := target.path / FOLDER / digest).exists():
        shutil.copytree(source.path / FOLDER / digest, copy, symlinks=True)
    return pack_code(target.path, code)


@contextmanager
def _draft(source: Place, target: Place) -> Iterator[Place]:
    """The place to fill: a database has transactions, a directory is renamed once complete."""
    if target.is_shared:
        yield target
    else:
        with draft_of(checked_target(source.path, target.path, "copy"), "copy") as path:
            yield DataDirectory(path)


def _audited(place: Place, app: App, which: str) -> AuditReport:
    report = audit(place.path, app)
    if report.first_violation is not None:
        raise DefiniteError(
            ErrorCode.STORE_REFUSED,
            f"the audit of {which} finds {report.violations} violations, so nothing was copied; "
            f"the first: {report.first_violation.text}; `raytx audit` shows them",
        )
    return report


def _compare(source: Place, target: Place) -> None:
    with source.read_all() as originals, target.read_all() as copies:
        for kind, original in originals.items():
            if kind not in copies or digest_of(kind, original) != digest_of(kind, copies[kind]):
                raise DefiniteError(
                    ErrorCode.STORE_REFUSED,
                    f"the copy of {kind} differs from the original, so it was removed: see that "
                    "nothing runs on either place, and copy again",
                )
