"""The hazards: mistakes that can commit wrong data. An app's `allow` lets them pass."""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum, auto
from typing import Final, NamedTuple


class Hazard(StrEnum):
    CAUGHT_MISTAKE = auto()
    RETURNED_REFUSAL = auto()
    UNREAD_REFUSAL = auto()
    UNSTORED_CHANGE = auto()
    IGNORED_SETTING = auto()
    OUTSIDE_WRITE = auto()
    DROPPED_WRITE = auto()
    STALE_READ = auto()
    LATE_LOCK = auto()
    ENDED_SETTING = auto()
    SKIPPED_MIDDLEWARE = auto()
    IDEMPOTENCY_KEY = auto()
    CAUGHT_REDIRECT = auto()
    OLD_MIDDLEWARE = auto()
    SWALLOWED_REFUSAL = auto()
    WRITE_IN_GET = auto()
    UNUSED_DATABASE = auto()
    MISSED_WORK = auto()
    # Only tests find the following hazards.
    UNSTABLE_KEY = auto()
    SWALLOWED_ERROR = auto()
    FALSE_NOT_SENT = auto()
    UNAWAITED_CALL = auto()
    UNCAPTURED_HOLD = auto()
    UNRELEASED_HOLD = auto()
    LATE_UNDO = auto()
    PARTIAL_UNDO = auto()
    OVERWRITING_UNDO = auto()
    UNLOCKED_READ = auto()
    UNREVERSED_STEP = auto()
    FAILING_HANDLER = auto()


class HazardScope(StrEnum):
    """The kind of name that may precede a hazard in `allow`."""

    APP = auto()
    FLOW = auto()
    SERVICE = auto()


class HazardEntry(NamedTuple):
    scope: HazardScope
    mistake: str
    remedy: str


HAZARDS: Final[Mapping[Hazard, HazardEntry]] = {
    Hazard.CAUGHT_MISTAKE: HazardEntry(
        HazardScope.FLOW,
        "A flow catches `E_SERVICE_DEFINITION`, and so takes a programming error for a refusal.",
        "Fix the error that the message describes.",
    ),
    Hazard.RETURNED_REFUSAL: HazardEntry(
        HazardScope.FLOW,
        "A flow returns `Refused` or `NotYet`, which would commit its steps like any other value. "
        "The flow fails with `E_FLOW_FAILED`. If either is a part of the value, only a test fails.",
        "Write `raise Abort(code)`, or wait with `tx.wait` or `tx.sleep`.",
    ),
    Hazard.UNREAD_REFUSAL: HazardEntry(
        HazardScope.APP,
        "A `with connect(...)` block ends, but a request was refused for good, and nobody has "
        "read its handle. The block raises the refusal, unless it is an event's lost race.",
        "Read the handle, and deal with its error.",
    ),
    Hazard.UNSTORED_CHANGE: HazardEntry(
        HazardScope.SERVICE,
        'A handler changes its copy of a value, as in `state[key]["n"] -= 1`, and does not store '
        "it. If the handler returns the changed copy, only a test fails.",
        "Assign the value back to `state[key]`, or copy it before you change it.",
    ),
    Hazard.IGNORED_SETTING: HazardEntry(
        HazardScope.SERVICE,
        "A service has an attribute that raytx cannot use, such as a misspelt isolation level. "
        "This fails `App(...)`. A database setting that steps do not get, such as a Django option, "
        "or a missing `mysql_row_counts`, fails the deploy.",
        "Correct or rename the attribute or setting.",
    ),
    Hazard.OUTSIDE_WRITE: HazardEntry(
        HazardScope.SERVICE,
        "A handler commits a write on another psycopg or PyMySQL connection, through another "
        "SQLAlchemy engine or Django connection, or in a thread. An abort would not undo it.",
        "Write through `db` or the service's `engine`, and in the handler's thread.",
    ),
    Hazard.DROPPED_WRITE: HazardEntry(
        HazardScope.SERVICE,
        "A handler or a writing request succeeds, but leaves a session open with writes, or "
        "closes a session with `bind=db.connection()` that has some. They are rolled back.",
        "Commit or roll back the session. A middleware that commits it must be inside `Join`.",
    ),
    Hazard.STALE_READ: HazardEntry(
        HazardScope.SERVICE,
        "A query on another connection may miss the flow's writes. In a web app, raytx first "
        "tries to repeat it on the flow's connection.",
        "Read through the service's engine, or list the replica in `Join`.",
    ),
    Hazard.LATE_LOCK: HazardEntry(
        HazardScope.SERVICE,
        "A handler takes a row or advisory lock on PostgreSQL, and its service names no isolation "
        "level. Or it sends `LOCK TABLE` above `READ COMMITTED`. Either way, it would read the "
        "data from before its lock.",
        "Set `transaction_isolation` to `READ COMMITTED`, and let all handlers lock the rows on "
        "which they base a decision. For rows that no other program writes, `SERIALIZABLE` works "
        "with row and advisory locks too.",
    ),
    Hazard.ENDED_SETTING: HazardEntry(
        HazardScope.SERVICE,
        "A statement follows a commit on `db`, or Django's outermost `atomic()`, that has ended "
        "a local `search_path`, `role` or custom setting.",
        "Set the service's `settings_outlast_commits` to `True` or `False`.",
    ),
    Hazard.SKIPPED_MIDDLEWARE: HazardEntry(
        HazardScope.SERVICE,
        "A FastAPI or Starlette app has middlewares outside `Join`, which a flow's requests skip.",
        "Give `Join` `whole_app=True` to run them, or `False` to skip them.",
    ),
    Hazard.IDEMPOTENCY_KEY: HazardEntry(
        HazardScope.SERVICE,
        "A writing request has an `Idempotency-Key`. An app that caches its answers would replay "
        "one whose write was rolled back.",
        "Send no key, since a flow's request commits only once. Allow this if the app keeps its "
        "keys in the same database.",
    ),
    Hazard.CAUGHT_REDIRECT: HazardEntry(
        HazardScope.SERVICE,
        "An endpoint writes and answers with a 3xx status, and the handler succeeds all the same. "
        "The write was rolled back.",
        "Answer with 2xx. For 302 and 303, you can set the service's `redirects_mean_success`.",
    ),
    Hazard.OLD_MIDDLEWARE: HazardEntry(
        HazardScope.SERVICE,
        "A web app's middleware cannot refuse a hazard that a request may have.",
        "Use the current raytx-web, or make your own middleware list them in `knows`.",
    ),
    Hazard.SWALLOWED_REFUSAL: HazardEntry(
        HazardScope.SERVICE,
        "A MySQL routine catches the error with which XA refuses a statement, such as `COMMIT`, "
        "and [continues without it](../how-to/mysql.md#stored-routines). In a query, this also "
        "covers writes.",
        "Remove `START TRANSACTION` and `COMMIT`. "
        "Use `SAVEPOINT` and `ROLLBACK TO`, and `WITH` instead of a temporary table.",
    ),
    Hazard.WRITE_IN_GET: HazardEntry(
        HazardScope.SERVICE,
        "A `GET` or `HEAD` request writes, and raytx would discard the write.",
        "Use a `POST`. Allow this if the write may be lost, like that of a `last_seen` column.",
    ),
    Hazard.UNUSED_DATABASE: HazardEntry(
        HazardScope.SERVICE,
        "With `stays_open`, a writing request uses no database, so an abort cannot undo it.",
        "Send that request after the commit.",
    ),
    Hazard.MISSED_WORK: HazardEntry(
        HazardScope.SERVICE,
        "A request reads a table that an earlier request's deferred trigger or callback changes "
        "only when the flow commits. A callback's changes show only then, in `raytx status`.",
        "Do that work in the request, or read the table after the commit.",
    ),
    Hazard.UNSTABLE_KEY: HazardEntry(
        HazardScope.SERVICE,
        "A call's idempotency key is missing, changes between tries, or is shared by two orders. "
        "Or a `@repeatable` handler takes effect again once its key is forgotten.",
        "Send `call.idempotency_key`. A `PUT` or `DELETE` that never varies needs none. Do not "
        "mark the refund of an amount as `@repeatable`.",
    ),
    Hazard.SWALLOWED_ERROR: HazardEntry(
        HazardScope.SERVICE,
        "A handler takes a lost answer for a decline, or ignores a failed capture or void.",
        "Let the client's exception escape.",
    ),
    Hazard.FALSE_NOT_SENT: HazardEntry(
        HazardScope.SERVICE,
        "A handler raises `NotSent` after a lost answer, or after an earlier request.",
        "Raise it only if the handler's first request could not connect.",
    ),
    Hazard.UNAWAITED_CALL: HazardEntry(
        HazardScope.SERVICE,
        "An `async def` handler does not await a call, which therefore never happens.",
        "Write `await`.",
    ),
    Hazard.UNCAPTURED_HOLD: HazardEntry(
        HazardScope.SERVICE,
        "A commit leaves its hold open.",
        "Capture in the commit. If a later flow captures, write `commit_x = None`.",
    ),
    Hazard.UNRELEASED_HOLD: HazardEntry(
        HazardScope.SERVICE,
        "A rollback leaves its hold open, or repeats its prepare under a key that may have "
        "expired. A simulated run with an open hold fails even if that is allowed.",
        "Await the void, also when `result` is None. If the void needs the provider's id, declare "
        "a `result` that cannot be None.",
    ),
    Hazard.LATE_UNDO: HazardEntry(
        HazardScope.SERVICE,
        "A rollback reads `call.reference`, so raytx repeats it for ten minutes, but it finds the "
        "hold by its request. It would undo the customer's next attempt.",
        "Find the hold by `call.reference` alone. If the provider cannot do that, do not read "
        "`call.reference` in the rollback, not even for a log line.",
    ),
    Hazard.PARTIAL_UNDO: HazardEntry(
        HazardScope.FLOW,
        "An `undo` changes nothing at a service that its `do` has changed.",
        "Add a step that reverses the change.",
    ),
    Hazard.OVERWRITING_UNDO: HazardEntry(
        HazardScope.FLOW,
        "An `undo` writes an old value back over another order's change.",
        "Reverse only the order's own change.",
    ),
    Hazard.UNLOCKED_READ: HazardEntry(
        HazardScope.SERVICE,
        "A flow reads rows without a lock and then writes, so two at once can lose an update.",
        "Use `FOR UPDATE` or a single statement. `SERIALIZABLE` helps only if the flow's "
        "`transact_` steps are all at one service.",
    ),
    Hazard.UNREVERSED_STEP: HazardEntry(
        HazardScope.SERVICE,
        "A direct step's rollback changes nothing, or moves a number the same way as its step.",
        "Reverse the step's change. Allow this if the number only counts writes.",
    ),
    Hazard.FAILING_HANDLER: HazardEntry(
        HazardScope.SERVICE,
        "A handler, a step or an undo raises an error for every example, as for a `NOT NULL` "
        "column. A violated foreign key or unique constraint does not count.",
        "Correct the handler, or add the rows that it needs to the schema.",
    ),
}
# Only a web app's middleware can refuse these.
OF_MIDDLEWARE: Final = (Hazard.DROPPED_WRITE, Hazard.SKIPPED_MIDDLEWARE, Hazard.STALE_READ)
# It is upgraded before raytx, so it refuses these further ones only if an envelope asks it to.
ON_REQUEST: Final = (Hazard.WRITE_IN_GET, Hazard.UNUSED_DATABASE, Hazard.MISSED_WORK)

_IN_ALLOW: Final = "to the App's `allow`]"
# A middleware is deployed separately, and may add a remark after the name.
_TAG: Final = re.compile(rf" \[({'|'.join(Hazard)})(?:, [^]]*)?\]")


@dataclass(frozen=True, slots=True)
class HazardRules:
    """The rules of one service or flow, which `owner` names, or of the app's clients."""

    allowed: frozenset[str] = frozenset()
    owner: str = ""

    @classmethod
    def of(cls, allow: Collection[str], owner: str = "") -> HazardRules:
        allowed = frozenset(one for one in Hazard if one in allow or f"{owner}.{one}" in allow)
        return cls(allowed, owner)

    def refuses(self, hazard: Hazard) -> bool:
        return hazard not in self.allowed

    def how_to_allow(self, hazard: Hazard, condition: str = "this is intended") -> str:
        """Return the end of a refusal's message."""
        name = f"{self.owner}.{hazard}" if self.owner else hazard
        return f' [if {condition}, add "{name}" {_IN_ALLOW}'

    def refusal(self, hazard: Hazard, text: str) -> str:
        return text + self.how_to_allow(hazard)


DEFAULT_RULES: Final = HazardRules()


def tagged(hazard: Hazard, text: str) -> str:
    """Name the hazard in a text that cannot fail a step, but fails a test."""
    return f"{text} [{hazard}]"


def is_refusal(message: str) -> bool:
    """Whether a failure is the refusal of a hazard."""
    return _IN_ALLOW in message


def hazard_in(warning: str) -> Hazard | None:
    return Hazard(found[1]) if (found := _TAG.search(warning)) else None
