"""Exports the state of services as JSON Lines, at one position of the transaction log.

The log and all stores are read at a single moment, at which the log has every decision that any
service has applied. Each state is copied to a scratch store, from which it is written in key order.
Before that, the open steps of committed transactions are committed, and all other open steps are
rolled back. The running services take no part in this work.
"""

import json
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import msgspec

from raytx.actors.runtime.handler_state.state import decode_value
from raytx.actors.runtime.migrations.state_migrations import pending_migrations
from raytx.actors.runtime.queries.settled_state import settle_copy
from raytx.actors.runtime.rounds.round_runner import why_no_snapshots
from raytx.admin.data.backup import draft_of
from raytx.application.app import App
from raytx.definitions.service_kind import ServiceKind
from raytx.errors import config_error, invalid_input
from raytx.orchestrator.transaction_log.names import unknown_name
from raytx.orchestrator.transaction_log.positions import Positions
from raytx.storage.log_rows import as_decided
from raytx.storage.place import Place
from raytx.storage.sql_tables import UNSETTLED, load_vote_rows
from raytx.storage.sqlite.scratch import ScratchStore
from raytx.storage.tables import LOG_KIND, STATE_MIGRATIONS, StoreSnapshot, service_kind, service_of
from raytx.storage.vote_rows import read_votes
from raytx.telemetry.event_log import iso
from raytx.values.exported import JsonValues
from raytx.wire.messages import Committing
from raytx.wire.records import Decision

# A callback that receives the stage, the number of keys done so far, and the total.
Progress = Callable[[str, int, int], None]

MANIFEST: Final = "manifest.json"
PROGRESS_EVERY: Final = 2_000
_DECISIONS: Final = (
    "SELECT (SELECT data FROM records r WHERE r.sequence = t.decided_sequence) "
    "FROM transactions t WHERE t.decided_sequence > 0 AND"
)


class ExportedService(msgspec.Struct, frozen=True):
    """One file of an export; `redacted` counts the secrets that were left out."""

    file: str
    keys: int
    redacted: int


class Export(msgspec.Struct, frozen=True):
    """The manifest of an export.

    `position` is the sequence number in the transaction log at which all files were read.
    `left_out` has the reason why each other service has no file. The change feed continues at
    `changes_after`.
    """

    source: str
    taken: str
    position: int
    services: dict[str, ExportedService]
    left_out: dict[str, str]
    changes_after: str = ""


def export(
    place: Place,
    app: App,
    target: Path,
    *,
    services: Collection[str] = (),
    reveal_secrets: bool = False,
    progress: Progress = lambda *_: None,
) -> Export:
    """Export the given services, or all that can take part, into a new or empty directory.

    The directory appears only when it is complete.

    Raises:
        DefiniteError: E_INVALID_INPUT if a given service is unknown or cannot take part;
            E_SERVICE_ERROR if a handler fails; E_CONFIG, E_DATA_DIR, E_STORE_REFUSED, E_OVERLOADED.
    """
    with (
        draft_of(place.path, target, "export", has_databases=False) as draft,
        place.read_at_one_moment() as stores,
    ):
        taken = iso(time.time_ns() // 1_000_000)
        log = stores[LOG_KIND]
        chosen, left_out = _choose(app, stores, services)
        committing = _committing(log)
        position = log.meta["last_record"]
        votes = read_votes(load_vote_rows(log), log.damaged)
        changes_after = str(Positions(log).at(position))
        # A snapshot makes its database's write-ahead log grow, so release each one early.
        for kind in stores.keys() - map(service_kind, chosen):
            stores[kind].close()
        files = {}
        for name in chosen:
            with closing(ScratchStore()) as copy:
                progress(f"reading {name}", 0, 0)
                with closing(stores[service_kind(name)]) as store:
                    _check_migrations(app.by_service[name], store)
                    settle_copy(app.by_service[name], store, committing, votes, copy)
                values = JsonValues(reveal_secrets=reveal_secrets)
                files[name] = _write(copy, draft / f"{name}.jsonl", values, progress)
        made = Export(place.data, taken, position, files, left_out, changes_after)
        (draft / MANIFEST).write_bytes(msgspec.json.format(msgspec.json.encode(made)) + b"\n")
    return made


def _choose(
    app: App, stores: Mapping[str, StoreSnapshot], wanted: Collection[str]
) -> tuple[list[str], dict[str, str]]:
    """Return the services to export, and the reason for leaving out each of the others."""
    known = dict.fromkeys([*app.by_service, *filter(None, map(service_of, stores))])
    reasons = {name: _why_not(app.by_service.get(name), stores) for name in known}
    for name in wanted:
        if name not in known:
            raise unknown_name("service", name, known)
        if reasons[name]:
            raise invalid_input(f"service: {name!r} cannot be exported: {reasons[name]}")
    names = [name for name in known if name in wanted or not wanted]
    return [name for name in names if not reasons[name]], {
        name: reasons[name] for name in names if reasons[name]
    }


def _why_not(service: Any, stores: Mapping[str, StoreSnapshot]) -> str:
    if service is None:
        return "it is no longer in the app"
    if service_kind(service.name) not in stores:
        return "it has not been deployed yet"
    if service.raytx_kind is ServiceKind.DATABASE:
        return "it is a DatabaseService, whose data is in its own database"
    if service.raytx_kind is ServiceKind.SQL:
        return "it is a SqlService, whose data is in the app's own tables"
    return why_no_snapshots(service.bound)


def _check_migrations(service: Any, store: StoreSnapshot) -> None:
    if pending_migrations(service, store.meta.get(STATE_MIGRATIONS)):
        raise config_error(
            f"service {service.name!r}: this code has state migrations that are not deployed: "
            "deploy the code first, or export with the deployed code"
        )


def _committing(log: StoreSnapshot) -> dict[str, Committing]:
    """Return the commits that some service may not have applied yet."""
    rows = log.rows(f"{_DECISIONS} t.ended_sequence = 0")
    rows += log.rows_in(f"{_DECISIONS} t.txn IN", [txn for (txn,) in log.rows(UNSETTLED)])
    return {
        decided.transaction: Committing(decided.transaction, decided.execution, decided.commits)
        for decided in (as_decided(data) for (data,) in rows)
        if decided.decision is Decision.COMMIT
    }


def _write(
    copy: ScratchStore, path: Path, values: JsonValues, progress: Progress
) -> ExportedService:
    total = copy.value("SELECT count(*) FROM state")
    with path.open("w", encoding="utf-8", newline="\n") as file:
        for count, line in enumerate(_lines(copy, values)):
            if count % PROGRESS_EVERY == 0:
                progress(f"writing {path.name}", count, total)
            file.write(line)
    return ExportedService(path.name, total, values.redacted)


def _lines(copy: ScratchStore, values: JsonValues) -> Iterator[str]:
    # Escape all non-ASCII characters, because some readers treat U+2028 as the end of a line.
    encode = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode
    for key, stored in copy.stream("SELECT key, value FROM state ORDER BY key"):
        yield (
            encode({"key": values.of_key(key), "value": values.of(decode_value(stored), key)})
            + "\n"
        )
