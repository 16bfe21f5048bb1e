"""The hazards: mistakes that can commit wrong data, and the editions that refuse them.

No other module knows a year. A released edition never changes, so a detector that would refuse
more needs a new name, which only warns until the next edition.
"""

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
    UNAWAITED_CALL = auto()
    UNCAPTURED_HOLD = auto()
    UNRELEASED_HOLD = auto()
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
    """`edition` is the first that refuses the hazard. With None, correct programs do it too."""

    edition: int | None
    scope: HazardScope
    mistake: str
    remedy: str


EDITIONS: Final = (2027,)
HAZARDS: Final[Mapping[Hazard, HazardEntry]] = {
    Hazard.CAUGHT_MISTAKE: HazardEntry(
        2027,
        HazardScope.FLOW,
        "A flow catches `E_SERVICE_DEFINITION`, and so takes a programming error for a refusal.",
        "Fix the error that the message describes.",
    ),
    Hazard.RETURNED_REFUSAL: HazardEntry(
        2027,
        HazardScope.FLOW,
        "A flow returns `Refused`, which would commit its steps like any other value. The edition "
        "fails it with `E_FLOW_FAILED`.",
        "Write `raise Abort(code)`.",
    ),
    Hazard.UNREAD_REFUSAL: HazardEntry(
        2027,
        HazardScope.APP,
        "A `with connect(...)` block ends, but a request was refused for good, and nobody has "
        "read its handle. The edition raises the refusal, unless it is an event's lost race.",
        "Read the handle, and deal with its error.",
    ),
    Hazard.UNSTORED_CHANGE: HazardEntry(
        2027,
        HazardScope.SERVICE,
        'A handler changes its copy of a value, as in `state[key]["n"] -= 1`. The edition fails '
        "the contract check, but refuses no order.",
        "Assign the value back to `state[key]`.",
    ),
    Hazard.IGNORED_SETTING: HazardEntry(
        2027,
        HazardScope.SERVICE,
        "A service has an attribute that raytx cannot use, such as a misspelt isolation level. "
        "The edition fails `App(...)`. A database setting that steps do not get, or a missing "
        "`mysql_row_counts`, only causes a warning.",
        "Correct or rename the attribute or setting.",
    ),
    Hazard.OUTSIDE_WRITE: HazardEntry(
        2027,
        HazardScope.SERVICE,
        "A handler commits through another SQLAlchemy engine, a thread or a second Django "
        "connection. An abort would not undo that write.",
        "Name the engine in the service's `engine`, and write in the handler's thread.",
    ),
    Hazard.DROPPED_WRITE: HazardEntry(
        2027,
        HazardScope.SERVICE,
        "A handler or a writing request succeeds, but leaves a session open with writes, or "
        "closes a session with `bind=db.connection()` that has some. They are rolled back.",
        "Commit or roll back the session. A middleware that commits it must be inside `Join`.",
    ),
    Hazard.STALE_READ: HazardEntry(
        2027,
        HazardScope.SERVICE,
        "A query on another connection may miss the flow's writes. In a web app, raytx first "
        "tries to repeat it on the flow's connection.",
        "Read through the service's engine, or list the replica in `Join`.",
    ),
    Hazard.LATE_LOCK: HazardEntry(
        2027,
        HazardScope.SERVICE,
        "Above `READ COMMITTED`, a handler sends `LOCK TABLE`, but raytx's own queries have "
        "already fixed the snapshot.",
        "Lock a row, or use `READ COMMITTED`.",
    ),
    Hazard.ENDED_SETTING: HazardEntry(
        2027,
        HazardScope.SERVICE,
        "A statement follows a commit on `db`, or Django's outermost `atomic()`, that has ended "
        "a local `search_path`, `role` or custom setting.",
        "Set the service's `settings_outlast_commits` to `True` or `False`.",
    ),
    Hazard.SKIPPED_MIDDLEWARE: HazardEntry(
        2027,
        HazardScope.SERVICE,
        "A FastAPI or Starlette app has middlewares outside `Join`, which a flow's requests skip.",
        "Give `Join` `whole_app=True` to run them, or `False` to skip them.",
    ),
    Hazard.IDEMPOTENCY_KEY: HazardEntry(
        2027,
        HazardScope.SERVICE,
        "A writing request has an `Idempotency-Key`. An app that caches its answers would replay "
        "one whose write was rolled back.",
        "Send no key, since a flow's request commits only once. Allow this if the app keeps its "
        "keys in the same database.",
    ),
    Hazard.CAUGHT_REDIRECT: HazardEntry(
        2027,
        HazardScope.SERVICE,
        "An endpoint writes and answers 302 or 303, and the handler catches that error and "
        "succeeds. The write was rolled back.",
        "Set the service's `redirects_mean_success`.",
    ),
    Hazard.OLD_MIDDLEWARE: HazardEntry(
        2027,
        HazardScope.SERVICE,
        "A web app's middleware cannot detect the hazards in its requests.",
        "Upgrade raytx-web before you declare the edition.",
    ),
    Hazard.SWALLOWED_REFUSAL: HazardEntry(
        None,
        HazardScope.SERVICE,
        "A MySQL routine catches the error with which XA refuses a statement, such as `ROLLBACK`, "
        "and continues without it. A [matching `START TRANSACTION` and `COMMIT`]"
        "(../how-to/mysql.md#stored-routines) pass. In a query, this also covers writes, but only "
        "warns unless the app has an edition.",
        "Use `SAVEPOINT` and `ROLLBACK TO`, and `WITH` instead of a temporary table.",
    ),
    Hazard.WRITE_IN_GET: HazardEntry(
        None,
        HazardScope.SERVICE,
        "A `GET` or `HEAD` request writes, and raytx discards the write.",
        "If the flow relies on that write, use a `POST`.",
    ),
    Hazard.UNUSED_DATABASE: HazardEntry(
        None,
        HazardScope.SERVICE,
        "With `stays_open`, a writing request uses no database, so an abort cannot undo it.",
        "Send that request after the commit.",
    ),
    Hazard.MISSED_WORK: HazardEntry(
        None,
        HazardScope.SERVICE,
        "A request reads a table that an earlier request's deferred trigger or callback changes "
        "only when the flow commits.",
        "Do that work in the request, or read the table after the commit.",
    ),
    Hazard.UNSTABLE_KEY: HazardEntry(
        None,
        HazardScope.SERVICE,
        "A call's idempotency key is missing, changes between tries, or is shared by two orders.",
        "Send `call.idempotency_key`.",
    ),
    Hazard.SWALLOWED_ERROR: HazardEntry(
        None,
        HazardScope.SERVICE,
        "A handler takes a lost answer for a decline, or ignores a failed capture or void.",
        "Let the client's exception escape.",
    ),
    Hazard.UNAWAITED_CALL: HazardEntry(
        None,
        HazardScope.SERVICE,
        "An `async def` handler does not await a call, which therefore never happens.",
        "Write `await`.",
    ),
    Hazard.UNCAPTURED_HOLD: HazardEntry(
        None,
        HazardScope.SERVICE,
        "A commit leaves its hold open. Unless that is allowed, it also fails a simulated run.",
        "Capture in the commit. If a later flow captures, write `commit_x = None`.",
    ),
    Hazard.UNRELEASED_HOLD: HazardEntry(
        None,
        HazardScope.SERVICE,
        "A rollback leaves its hold open. A simulated run fails even if that is allowed.",
        "Await the void, also when `result` is None.",
    ),
    Hazard.PARTIAL_UNDO: HazardEntry(
        None,
        HazardScope.FLOW,
        "An `undo` changes nothing at a service that its `do` has changed.",
        "Add a step that reverses the change.",
    ),
    Hazard.OVERWRITING_UNDO: HazardEntry(
        None,
        HazardScope.FLOW,
        "An `undo` writes an old value back over another order's change.",
        "Reverse only the order's own change.",
    ),
    Hazard.UNLOCKED_READ: HazardEntry(
        None,
        HazardScope.SERVICE,
        "A flow reads rows without a lock and then writes, so two at once can lose an update.",
        "Use `FOR UPDATE`, a single statement, or `SERIALIZABLE`.",
    ),
    Hazard.UNREVERSED_STEP: HazardEntry(
        None,
        HazardScope.SERVICE,
        "A direct step's rollback changes nothing, or moves a number the same way as its step. "
        "Unless that is allowed, it fails the test even without `--strict`.",
        "Reverse the step's change. Allow this if the number only counts writes.",
    ),
    Hazard.FAILING_HANDLER: HazardEntry(
        None,
        HazardScope.SERVICE,
        "A handler, a step or an undo raises an error for every example, as for a `NOT NULL` "
        "column. A violated foreign key or unique constraint does not count.",
        "Correct the handler, or add the rows that it needs to the schema.",
    ),
}
# These give a step a wrong result in every edition, so only `allow` lets them pass.
ALWAYS_REFUSED: Final = frozenset({Hazard.SWALLOWED_REFUSAL})
# Only a web app's middleware can refuse these.
OF_MIDDLEWARE: Final = (Hazard.DROPPED_WRITE, Hazard.SKIPPED_MIDDLEWARE, Hazard.STALE_READ)

_IN_ALLOW: Final = "to the App's `allow`]"
_TAG: Final = re.compile(rf" \[({'|'.join(Hazard)})(?:, refused from edition \d+)?\]")


@dataclass(frozen=True, slots=True)
class HazardRules:
    """The rules of one service or flow, which `owner` names, or of the app's clients."""

    refused: frozenset[str] = frozenset()
    allowed: frozenset[str] = frozenset()
    owner: str = ""

    @classmethod
    def of(cls, allow: Collection[str], owner: str = "") -> "HazardRules":
        allowed = frozenset(one for one in Hazard if one in allow or f"{owner}.{one}" in allow)
        refused = frozenset(one for one, entry in HAZARDS.items() if entry.edition)
        return cls(refused - allowed, allowed, owner)

    def refuses(self, hazard: Hazard) -> bool:
        return hazard in self.refused or (hazard in ALWAYS_REFUSED and hazard not in self.allowed)

    def warns_of(self, hazard: Hazard) -> bool:
        return not self.refuses(hazard) and hazard not in self.allowed

    def how_to_allow(self, hazard: Hazard, condition: str = "this is intended") -> str:
        """Return the end of a refusal's message."""
        name = f"{self.owner}.{hazard}" if self.owner else hazard
        return f' [if {condition}, add "{name}" {_IN_ALLOW}'

    def refusal(self, hazard: Hazard, text: str) -> str:
        return text + self.how_to_allow(hazard)


DEFAULT_RULES: Final = HazardRules.of(())


def tagged(hazard: Hazard, text: str) -> str:
    """Return a warning that ends with the hazard's name."""
    edition = HAZARDS[hazard].edition
    return f"{text} [{hazard}, refused from edition {edition}]" if edition else f"{text} [{hazard}]"


def is_refusal(message: str) -> bool:
    """Whether an edition has caused a failure."""
    return _IN_ALLOW in message


def hazard_in(warning: str) -> Hazard | None:
    return Hazard(found[1]) if (found := _TAG.search(warning)) else None
