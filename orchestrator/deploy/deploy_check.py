"""The check that every start runs: new code must not change a transaction that has begun.

For each transaction that shards still work on, the new code must

1. have its saga's version, with the steps that the last deployment stored for it;
2. read its input, and the requests and results of the steps that still hold something;
3. build the requests that the ledgers have;
4. build the remaining requests as the previous code does, unless their step is parked: a deploy
   may be its repair.

The code that served last is never checked, so it can always start again. The check only reads.
`check_process` runs it.
"""

from __future__ import annotations

import hashlib
import inspect
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NamedTuple, cast

import msgspec
from pydantic import BaseModel, ValidationError

from raytx.actors.runtime.ledger import Row
from raytx.actors.runtime.operation import BoundService, Operation
from raytx.actors.runtime.store import row_of
from raytx.orchestrator.core.ids import fingerprint_of
from raytx.orchestrator.core.records import Decision, StoredTransaction
from raytx.orchestrator.core.saga import BuilderError, Context, Saga, Step
from raytx.orchestrator.deploy.code_copy import fetch_code
from raytx.orchestrator.errors import DefiniteError, ErrorCode, RaytxError
from raytx.orchestrator.limits import clipped
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.storage.log_rows import load_stored
from raytx.orchestrator.storage.place import Definitions, Place, SagaDefinition, StepDefinition
from raytx.orchestrator.storage.sql_tables import UNSETTLED
from raytx.orchestrator.storage.tables import LEDGER_COLUMNS, Snapshot, StoreError
from raytx.orchestrator.user_code import describe_failure, is_app_error
from raytx.orchestrator.values.codec import decode_plain, describe, encode_plain, plain_result
from raytx.orchestrator.values.value_types import BEGINS_EXACT

# Transactions that are read at once; an input may have 4 MiB
CHUNK_SIZE: Final = 200

_NEW_VERSION = "keep version {version} as it was, and make the change in a new version beside it"
_NEW_MODEL = "give new fields a default and keep the old ones, or use the new model in a new "
_NEW_INPUT, _NEW_OPERATION = f"{_NEW_MODEL}version", f"{_NEW_MODEL}operation"
_ABSENT: Final = object()


class Built(NamedTuple):
    """A builder's output, given a number of `results`.

    `request` is empty if the builder raised; `fits` says whether it has its model's fields.
    """

    results: int
    request: bytes
    fits: bool


class NextRequests(NamedTuple):
    """The requests of a transaction that no ledger has yet.

    `has_drifted` marks a decided transaction for which even this code fails the check, because an
    earlier release allowed an edit after it had begun.
    """

    transaction: str
    by_step: dict[str, Built]
    has_drifted: bool = False


class Unfinished(NamedTuple):
    """A transaction that is open, or has ended while a resolved step is still retried."""

    id: str
    saga: str
    version: int

    def refusal(self, problem: str, remedy: str = _NEW_VERSION) -> DefiniteError:
        return DefiniteError(
            ErrorCode.CONFIG,
            f"the new code would change open transaction {self.id} of saga {self.saga} version "
            f"{self.version}: {clipped(problem)}. To deploy it, "
            f"{remedy.format(version=self.version)}; or run the previous code until this saga's "
            f"transactions have finished (`raytx list --state open --saga {self.saga}`)",
        )


def check_app(
    place: Place,
    app: App,
    definitions: Definitions,
    previous: Iterable[NextRequests] = (),
    *,
    after: str = "",
    starting: Callable[[str], None] = lambda _: None,
) -> None:
    """Refuse an app that would change an unfinished transaction; raises like `check_deploy`.

    `previous` is the `next_requests` of the code that served last, if that can still be imported.
    The app's code runs only for ids above `after`. `starting` is called with each id before that
    code runs, and with "" before more transactions are read.
    """
    before = stored_definitions(place)
    if is_unchanged(before, definitions):
        return
    with closing(place.read_log_of_any_release()) as log:
        oldest = {(one.saga, one.version): one for one in reversed(unfinished_in(log))}
        for one in oldest.values():
            _check_version(log, one, before, definitions)
    remaining, last = iter(previous), NextRequests("", {})
    for replay in _replays(place, app, after, starting):
        # Both are in the order of ids
        while last.transaction < replay.id:
            last = next(remaining, NextRequests(replay.id, {}))
        replay.check(last if last.transaction == replay.id else NextRequests(replay.id, {}))


def next_requests(
    place: Place, app: App, after: str = "", starting: Callable[[str], None] = lambda _: None
) -> Iterator[NextRequests]:
    """Build the requests that an app would still send, by id; the arguments are `check_app`'s."""
    for replay in _replays(place, app, after, starting):
        requests = NextRequests(replay.id, replay.next_requests())
        yield requests._replace(has_drifted=replay.has_drifted(requests))


def unfinished_in(log: Snapshot) -> list[Unfinished]:
    """Return the transactions that shards still work on, by id."""
    select = "SELECT txn, saga, version FROM transactions WHERE"
    try:
        rows = log.rows(f"{select} ended_sequence = 0")
        rows += log.rows(f"{select} txn IN ({UNSETTLED}) AND ended_sequence > 0")
    except StoreError as error:
        raise log.damaged(f"its open transactions cannot be read: {error}") from error
    return sorted(Unfinished(*row) for row in rows)


def _check_version(
    log: Snapshot, oldest: Unfinished, before: Definitions | None, new: Definitions
) -> None:
    key = version_key(oldest.saga, oldest.version)
    old = before.sagas.get(key) if before else None
    if key in new.sagas:
        if old is not None and (problem := next(_changed_steps(old, new.sagas[key]), "")):
            raise oldest.refusal(problem)
        return
    (stored,) = load_stored(log, [oldest.id])
    is_parked_for_it = any(one.code == ErrorCode.UNKNOWN_SAGA for one in stored.parked)
    # A version that the last deployment lacked too is no reason to refuse this one
    if old is not None or (before is None and not is_parked_for_it):
        raise oldest.refusal(
            "the app no longer has this version", "keep version {version} in the app's `sagas`"
        )


def _changed_steps(old: SagaDefinition, new: SagaDefinition) -> Iterator[str]:
    """Describe the differences; a part that an earlier release did not store is None."""
    yield from (f"step {n!r} was removed or renamed" for n in old.steps if n not in new.steps)
    yield from (f"step {n!r} was added" for n in new.steps if n not in old.steps)
    for name, step in old.steps.items():
        for part, was in msgspec.structs.asdict(step).items():
            if was is not None and was != (now := getattr(new.steps[name], part)):
                yield f"`{part}` of step {name!r} was {was!r} and is now {now!r}"
    if old.rollback_order not in (None, new.rollback_order):
        yield f"`rollback_order` was {old.rollback_order!r} and is now {new.rollback_order!r}"


def _replays(
    place: Place, app: App, after: str, starting: Callable[[str], None]
) -> Iterator[_Replay]:
    """Yield the unfinished transactions whose version the app has, by id."""
    before, manifest = stored_definitions(place), place.manifest()
    sagas = {(saga.name, saga.version): saga for saga in app.sagas}
    with ExitStack() as stack:
        # The log first, so that the ledgers have all votes that its decisions rest on
        log = stack.enter_context(closing(place.read_log_of_any_release()))
        ledgers = {
            name: stack.enter_context(closing(place.read_service(name)))
            for name in (manifest.services if manifest else ())
        }
        ids = [one.id for one in unfinished_in(log) if one.id > after]
        for start in range(0, len(ids), CHUNK_SIZE):
            chunk = ids[start : start + CHUNK_SIZE]
            rows = _ledger_rows(ledgers, chunk)
            for stored in sorted(load_stored(log, chunk), key=lambda one: one.begun.transaction):
                begun = stored.begun
                if saga := sagas.get((begun.saga, begun.version)):
                    key = version_key(saga.name, saga.version)
                    is_defined = before is not None and key in before.sagas
                    starting(begun.transaction)
                    yield _Replay(app, saga, stored, rows[begun.transaction], is_defined=is_defined)
            starting("")


def _ledger_rows(
    ledgers: Mapping[str, Snapshot], ids: Sequence[str]
) -> dict[str, list[tuple[str, Row]]]:
    """By transaction, the service and the row of each step that was sent a request."""
    found = defaultdict(list)
    for service, ledger in ledgers.items():
        query = f"SELECT {LEDGER_COLUMNS} FROM {ledger.prefix}ledger WHERE txn IN"  # noqa: S608 - constants
        for row in map(row_of, ledger.rows_in(query, ids)):
            # Damaged rows are reported by their service, and a tombstone has no request
            if row is not None and row.fingerprint:
                found[row.transaction].append((service, row))
    return found


class _Replay:
    """One transaction, read and built again by an app's code.

    `is_defined` is False where no definition of its version is stored. Its ledger rows are then
    the only evidence of its steps. They may date from code that was replaced long ago, so only
    differences that would still harm the transaction count.
    """

    def __init__(
        self,
        app: App,
        saga: Saga,
        stored: StoredTransaction,
        rows: list[tuple[str, Row]],
        *,
        is_defined: bool,
    ) -> None:
        self.id = stored.begun.transaction
        self._app, self._saga, self._input = app, saga, stored.begun.input
        self._is_defined = is_defined
        self._service_rows, self._rows = rows, {row.step: row for _, row in rows}
        self._refusal = Unfinished(self.id, saga.name, saga.version).refusal
        self._decision = stored.decided.decision if stored.decided else None
        self._parked = {one.step for one in stored.parked} | {one.step for one in stored.resolved}
        self._is_quarantined = any(
            one.code in (ErrorCode.QUARANTINED, ErrorCode.SUSPECT) for one in stored.parked
        )

    def check(self, previous: NextRequests) -> None:
        if previous.has_drifted:
            self._is_defined = False
        self._check_steps()
        if self._is_quarantined:
            return
        for row in self._rows.values():
            if row.is_open:
                self._check_held(row)
        if self._is_defined or self._decision is None or any(map(self._is_next, self._saga.steps)):
            for step, context in self._contexts():
                if step.name in self._rows:
                    self._check_sent(step, context, self._rows[step.name])
                elif self._is_defined and self._is_next(step):
                    self._check_next(step, context, previous.by_step.get(step.name))

    def has_drifted(self, requests: NextRequests) -> bool:
        try:
            if self._decision is not None:
                self.check(requests)
        except DefiniteError:
            return True
        return False

    def next_requests(self) -> dict[str, Built]:
        found = {}
        with suppress(DefiniteError):
            for step, context in () if self._is_quarantined else self._contexts():
                if self._is_next(step):
                    found[step.name] = self._try_build(step, context)
        return found

    def _try_build(self, step: Step, context: Context) -> Built:
        request = b""
        try:
            request = self._build(step, context)
            self._as_read(step, request, must_fit=True)
        except DefiniteError:
            return Built(len(context.results), request, fits=False)
        return Built(len(context.results), request, fits=True)

    def _is_next(self, step: Step) -> bool:
        if step.name in self._rows or step.name in self._parked:
            return False
        return self._decision is None or (self._decision is Decision.COMMIT and step.after_commit)

    def _contexts(self) -> Iterator[tuple[Step, Context]]:
        """A builder gets the results that are known so far, and may not need the others."""
        data = self._read("input", _NEW_INPUT, self._saga.decode_input, self._input)
        self._check_complete("input", _NEW_INPUT, data, self._input)
        results = {
            name: decode_plain(_as_reported(row.result))
            for name, row in self._rows.items()
            if row.result
        }
        for step in self._saga.steps:
            known = sorted(self._saga.ancestors[step.name] & set(results))
            yield step, Context(self.id, data, {name: results[name] for name in known})

    def _has_all_results(self, step: Step, context: Context) -> bool:
        return len(context.results) == len(self._saga.ancestors[step.name])

    def _check_steps(self) -> None:
        for service, row in self._service_rows:
            step = self._saga.by_name.get(row.step)
            if step is None:
                raise self._refusal(f"step {row.step!r} was removed or renamed")
            if (step.service, step.operation) != (service, row.operation):
                raise self._refusal(
                    f"step {row.step!r} ran {service}.{row.operation}, and now runs "
                    f"{step.service}.{step.operation}"
                )
        if self._is_defined:
            return
        voted = {name for step in self._rows for name in self._saga.ancestors[step]}
        for step in self._saga.prepares:
            has_voted = self._decision is Decision.COMMIT or step.name in voted
            if has_voted and step.name not in self._rows and step.name not in self._parked:
                raise self._refusal(f"step {step.name!r} was added")

    def _check_held(self, row: Row) -> None:
        """Its commit or rollback will read the stored request and result."""
        operation = operation_of(self._app, self._saga.by_name[row.step])
        what = f"request of step {row.step!r}"
        self._read(what, _NEW_OPERATION, operation.read_stored_request, row.request)
        if row.result:
            what = f"result of step {row.step!r}"
            result = self._read(what, _NEW_OPERATION, operation.read_result, row.result)
            self._check_complete(what, _NEW_OPERATION, result, _as_reported(row.result))

    def _check_sent(self, step: Step, context: Context, row: Row) -> None:
        """Before the decision a prepare may be retried, and must then have the very same bytes."""
        if not self._has_all_results(step, context):
            return
        old, new = row.request, self._build(step, context)
        if fingerprint_of(step.operation, new) == row.fingerprint or not self._is_pure(
            step, context
        ):
            return
        if self._decision is not None:
            old, new = self._as_read(step, old), self._as_read(step, new)
        if self._decision is None or decode_plain(old) != decode_plain(new):
            raise self._other_request(step, "the one that was sent", old, new)

    def _check_next(self, step: Step, context: Context, previous: Built | None) -> None:
        """The new code must do as well as the previous one did with the same results."""
        if previous is not None and previous.results != len(context.results):
            previous = None
        is_complete = self._has_all_results(step, context)
        try:
            request = self._build(step, context)
        except DefiniteError:
            if previous.request if previous else is_complete:
                raise
            return
        new = self._as_read(step, request, must_fit=previous.fits if previous else is_complete)
        if previous is None or previous.request in (b"", request):
            return
        if is_complete and not previous.fits:
            # The service would have refused that request, so this is a repair
            return
        old = self._as_read(step, previous.request)
        if decode_plain(old) != decode_plain(new) and self._is_pure(step, context):
            raise self._other_request(step, "the previous code", old, new)

    def _as_read(self, step: Step, request: bytes, *, must_fit: bool = False) -> bytes:
        """Return a request as its service reads it, so that a new default is no difference.

        At most its fields must fit: a service may refuse values, as it could before.
        """
        try:
            return encode_plain(operation_of(self._app, step).read_stored_request(request))
        except ValidationError as error:
            kinds = (item["type"] for item in error.errors())
            if must_fit and any(kind.endswith(("missing", "forbidden", "_type")) for kind in kinds):
                problem = f"the request of step {step.name!r} does not fit its model"
                raise self._refusal(f"{problem}: {describe(error)}", _NEW_OPERATION) from None
        except BaseException as error:
            if not is_app_error(error):
                raise
        return request

    def _build(self, step: Step, context: Context) -> bytes:
        try:
            return step.build(context)
        except BuilderError as error:
            raise self._refusal(f"the builder of step {step.name!r} {error}") from None

    def _is_pure(self, step: Step, context: Context) -> bool:
        """A builder that reads a clock or makes random values differs under any code."""
        return self._build(step, context) == self._build(step, context)

    def _other_request(self, step: Step, than: str, old: bytes, new: bytes) -> DefiniteError:
        field, _ = next(_differences(decode_plain(old), decode_plain(new)), ("", None))
        return self._refusal(
            f"the builder of step {step.name!r} gives another request than {than}: "
            + (f"field {field!r} differs" if field else "its form or the order of fields differs")
        )

    def _read(
        self, what: str, remedy: str, read: Callable[[bytes], BaseModel], payload: bytes
    ) -> BaseModel:
        try:
            return read(payload)
        except ValidationError as error:
            why = describe(error)
        except RaytxError as error:
            why = error.message.removeprefix(f"{self._saga.name}: ")
        except BaseException as error:
            if not is_app_error(error):
                raise
            why = describe_failure(error)
        raise self._refusal(f"the stored {what} cannot be read: {why}", remedy)

    def _check_complete(self, what: str, remedy: str, model: BaseModel, payload: bytes) -> None:
        """A model ignores fields that it lacks, so a renamed field would get its default."""
        if not self._is_defined or (encoded := encode_plain(model)) == payload:
            return
        for field, now in _differences(decode_plain(payload), decode_plain(encoded)):
            if now is _ABSENT:
                raise self._refusal(
                    f"the stored {what} has the field {field!r}, which the new model lacks", remedy
                )


def _as_reported(result: bytes) -> bytes:
    """A stored result as its service reports it to the shard."""
    return plain_result(result) if result.startswith(BEGINS_EXACT) else result


def _differences(old: Any, new: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the path and the new value of every field that differs."""
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        old, new = dict(enumerate(old)), dict(enumerate(new))
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old | new:
            yield from _differences(old.get(key, _ABSENT), new.get(key, _ABSENT), f"{path}.{key}")
    elif old != new:
        yield path.removeprefix("."), new


def definitions_of(app: App, app_path: str, code: str) -> Definitions:
    """Describe an imported app's sagas; `code` is the digest of its copy, or "".

    Definitions are part of the deployment's record, so backups and copies include them. They are
    replaced by the same write that publishes the gateway's address: no transaction begins before
    its definition is stored, and a failed start leaves the previous definitions in place.
    """
    sagas = {version_key(saga.name, saga.version): _saga(app, saga) for saga in app.sagas}
    return Definitions(app_path, code, _source_digest(app, app_path), sagas)


def stored_definitions(place: Place) -> Definitions | None:
    """Return the definitions of the last deployment that served; None if they are unknown."""
    record = place.record()
    if record is None:
        return None
    if record.definitions is not None:
        return record.definitions
    # Earlier releases listed the steps beside their copy of the code. An empty copy is shared by
    # all installed apps, so its list may describe another one.
    code = fetch_code(place, record.code)
    if code is None or not code.files:
        return None
    sagas = {
        key: SagaDefinition({one.step: StepDefinition(one.service, one.operation) for one in steps})
        for key, steps in code.sagas.items()
    }
    return Definitions(record.app, record.code, None, sagas)


def is_unchanged(before: Definitions | None, new: Definitions | None) -> bool:
    """Return whether both are known, and come from the same code."""
    if before is None or new is None:
        return False
    if before.source is None:
        return (before.app, before.code) == (new.app, new.code)
    return before == new


def version_key(saga: str, version: int) -> str:
    return f"{saga} {version}"


def operation_of(app: App, step: Step) -> Operation:
    return cast("BoundService", app.by_service[step.service]).bound[step.operation]


def _saga(app: App, saga: Saga) -> SagaDefinition:
    steps = {
        step.name: StepDefinition(
            step.service, step.operation, sorted(set(step.after)), _kind(app, step)
        )
        for step in saga.steps
    }
    return SagaDefinition(steps, saga.rollback_order.value)


def _kind(app: App, step: Step) -> str:
    """Each kind of handler finds a prepared step's holds in another place. These are stored."""
    if step.after_commit:
        return "after_commit"
    operation = operation_of(app, step)
    if operation.is_async:
        return "async def"
    kind = "def on SQL tables" if app.by_service[step.service].has_own_tables else "def"
    return kind if operation.ask is None else f"{kind} with ask"


def _source_digest(app: App, app_path: str) -> str:
    """Digest the packages that define an app: its copy leaves installed packages out."""
    parts = [
        sys.modules.get(app_path.partition(":")[0]),
        *map(type, app.services),
        *(saga.input for saga in app.sagas),
        *(step.request for saga in app.sagas for step in saga.steps),
    ]
    modules = {inspect.getmodule(part) for part in parts}
    packages = {_package_of(one) for one in modules if one and getattr(one, "__file__", None)}
    digests = sorted(digest for package in packages for digest in _file_digests(package))
    return hashlib.sha256(b"".join(digests)).hexdigest()[:16]


def _package_of(module: ModuleType) -> Path:
    """Return the folder of a module's top-level package, or its file if it is in none."""
    path = Path(str(module.__file__))
    for _ in range(module.__name__.count(".") + hasattr(module, "__path__")):
        if (path.parent / "__init__.py").is_file():
            path = path.parent
    return path


def _file_digests(path: Path) -> Iterator[bytes]:
    with suppress(OSError):
        if path.suffix == ".py":
            yield hashlib.sha256(path.read_bytes()).digest()
        elif (path / "__init__.py").is_file():
            for inner in path.iterdir():
                yield from _file_digests(inner)
