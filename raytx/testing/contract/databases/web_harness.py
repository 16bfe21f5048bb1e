"""Drives a `WebService` against a running test instance, where it commits nothing."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from copy import copy
from functools import partial
from pathlib import PurePath
from typing import Any, Final

from msgspec.structs import replace

from raytx.actors.runtime.databases.lanes.lane import Shared
from raytx.actors.runtime.databases.postgres.connection import literal
from raytx.actors.runtime.databases.protocol.core import DatabaseCore
from raytx.actors.runtime.databases.web.addresses import ignored_variables
from raytx.actors.runtime.databases.web.envelope import (
    EFFECTS,
    Replies,
    WebEffect,
    WebEndpoint,
    WebEnvelope,
    WebOutcome,
    WebReply,
    WebRequest,
)
from raytx.actors.runtime.databases.web.probe import Probe
from raytx.actors.runtime.databases.web.setup_check import mistakes_of
from raytx.definitions.asked import FlowStep
from raytx.errors import config_error
from raytx.hazards.rules import DEFAULT_RULES, Hazard, HazardRules
from raytx.limits import clipped
from raytx.testing.contract.databases.lane_harness import LaneHarness
from raytx.testing.contract.databases.web_conformance import (
    TRIALS,
    commits_outside,
    is_server_busy,
    protocol_checks,
    sees_commit,
)
from raytx.testing.contract.report import ContractReport, Rule
from raytx.values.redaction import redact
from raytx.wire.records import StepAnswer
from raytx.wire.step_names import BUILT_IN

_ESCAPED = (
    "{} commits a write that stays if the flow aborts: write through the engine or alias that "
    "Join has, and not in a thread of your own or after the response"
)
_UNCHECKED = (
    "{} was not checked for writes that survive a rollback, because other programs keep writing "
    "to the database server"
)
_FOUND: Final = (
    "these effects of web service {!r} are outside its database. An abort does not undo them, and "
    "this test is about to repeat them:"
)
_NONE: Final = "the first requests to web service {!r} had no visible effect outside its database."
_UNSEEN: Final = (
    "The test cannot see the work of compiled libraries (uvloop, gRPC, librdkafka), writes to "
    "files that are already open, callbacks, or anything that follows the response."
)
_UNKNOWN: Final = (
    "the middleware of web service {!r} does not list effects outside its database, such as "
    "emails, which this test is about to repeat: upgrade raytx-web to see them"
)


@contextmanager
def web_harnesses(
    services: Iterable[Any],
    rules_of: Callable[[str], HazardRules] = lambda _name: DEFAULT_RULES,
    tell: Callable[[str], None] = lambda _text: None,
) -> Iterator[dict[str, WebHarness]]:
    """Raise E_CONFIG if a service is not set up. `tell` prints the effects outside a database."""
    services = list(services)
    if ignored := [text for service in services for text in ignored_variables(service)]:
        raise config_error(f"the test might reach a live service: {'; '.join(ignored)}")
    with ExitStack() as stack:
        found = {}
        for service in services:
            rules = rules_of(service.name)
            if mistakes := mistakes_of(service, rules):
                listed = "; ".join(map(str, mistakes))
                raise config_error(f"web service {service.name!r} needs a test instance: {listed}")
            probe = stack.enter_context(closing(Probe(service, rules)))
            found[service.name] = stack.enter_context(closing(WebHarness(service, probe, tell)))
        yield found


class WebHarness(LaneHarness):
    """Its transactions belong to the probe's store, so that the probe can roll them back."""

    def __init__(self, service: Any, probe: Probe, tell: Callable[[str], None]) -> None:
        self._probe = probe
        self._operation = ""
        self._effects = EffectList(service.name, tell)
        # For each operation, the first requests that have written, or else some that were prepared.
        self._writes: dict[str, list[WebRequest]] = {}
        # The operations that have written.
        self.writing: set[str] = set()
        # Later calls need the open transaction, so they are watched as they run: see `answer`.
        self._watched: dict[str, list[bool]] = {}
        self._own_commits: set[str] = set()
        settings = copy(service)
        settings.endpoint = lambda: self._recording(service.endpoint())
        core = DatabaseCore(service.name, lanes=1, first_ticket=1, mark=0, prepares_early=True)
        super().__init__(service, Shared(settings, probe.store, service.bound, probe.rules), core)

    def answer(self, transaction: str, step: FlowStep) -> StepAnswer:
        self._operation = step.operation
        run = partial(super().answer, transaction, step)
        answers = list[StepAnswer]()
        seen = self._watched.get(step.operation, [])
        is_known = len(seen) == TRIALS or not all(seen)
        if not self._service.stays_open or step.kind in BUILT_IN or is_known:
            return run()
        escapes = sees_commit(self._probe, lambda: answers.append(run()), self._own_commits)
        if not answers[0].code:
            self._watched[step.operation] = [*seen, escapes]
        return answers[0]

    def finish(self, transaction: str, *, commits: bool) -> None:  # noqa: ARG002 - never commits
        super().finish(transaction, commits=False)
        self._effects.tell_news()

    def report(self) -> ContractReport:
        notes = self._notes_on_coverage("the test instance")
        for case, problem in protocol_checks(self._probe, next(iter(self._writes.values()), [])):
            self.verdicts.expect(Rule.CONFORMS, not problem, case, problem)
        watched = () if self.allows(Hazard.OUTSIDE_WRITE) else self._escapes()
        for operation, sent, escapes in watched:
            problem = _ESCAPED.format(sent)
            self.verdicts.expect(Rule.CONFINED, not escapes, operation, problem)
            if escapes is None:
                notes += (_UNCHECKED.format(operation),)
        notes += (*self._shared.warnings, *self._effects.notes)
        return self.verdicts.report(self._service.name, 0, answers={}, notes=notes)

    def close(self) -> None:
        super().close()
        store = literal(self._probe.store)
        self._probe.connection.rows(f"DELETE FROM raytx_receipts WHERE store = {store}")  # noqa: S608 - a quoted literal

    def _escapes(self) -> Iterator[tuple[str, str, bool | None]]:
        """Yield each operation with its requests, and with the result of `commits_outside`."""
        for operation, seen in self._watched.items():
            yield operation, "a request", all(seen) and (not is_server_busy(self._probe) or None)
        for operation, requests in self._writes.items():
            if operation not in self._watched:
                sent = " or ".join(map(WebRequest.describe, requests))
                yield operation, sent, commits_outside(self._probe, requests)

    def _recording(self, endpoint: WebEndpoint) -> WebEndpoint:
        replies = endpoint.replies
        store = literal(self._probe.store)
        writers = f"SELECT xmin::text, xmax::text FROM raytx_receipts WHERE store = {store}"  # noqa: S608 - a quoted literal

        def record(envelope: WebEnvelope, traceparent: str = "") -> Replies:
            with closing(replies(replace(envelope, lists_effects=True), traceparent)) as received:
                for number, reply in enumerate(received):
                    self._effects.add(self._operation, reply)
                    self._own_commits.update(*self._probe.connection.rows(writers))
                    if number == 0:
                        self._note_first(envelope, reply)
                    yield reply

        vars(endpoint)["replies"] = record
        return endpoint

    def _note_first(self, envelope: WebEnvelope, reply: WebReply) -> None:
        is_kept = reply.outcome in (WebOutcome.PREPARED, WebOutcome.OPEN)
        if is_kept and self._operation not in self.writing:
            self._writes[self._operation] = envelope.requests
            if not reply.is_read:
                self.writing.add(self._operation)


class EffectList:
    """Lists what a web service's endpoints do outside their database, as its middleware reports it.

    `tell` prints some lines at once, so that the user can stop the test.
    """

    def __init__(self, service: str, tell: Callable[[str], None]) -> None:
        self._service = service
        self._tell = tell
        self._lines: dict[tuple[str, ...], str] = {}
        # How many lines have been told; -1 before the first report.
        self._told = -1
        self._is_supported: bool | None = None

    @property
    def notes(self) -> tuple[str, ...]:
        return tuple(f"outside the database, {line}" for line in self._lines.values())

    def add(self, operation: str, reply: WebReply) -> None:
        self._is_supported = EFFECTS in reply.knows
        for effect in reply.effects:
            line = f"{effect.request} {effect.action} {effect.target}{effect.place}"
            self._lines.setdefault((operation, *_kind_of(effect)), clipped(redact(line)))

    def tell_news(self) -> None:
        """Call this after each run of a flow."""
        if self._is_supported is None or self._told == len(self._lines):
            return
        new = list(self._lines.values())[max(self._told, 0) :]
        self._told = len(self._lines)
        if not self._is_supported:
            self._tell(_UNKNOWN.format(self._service))
            return
        heading = (_FOUND if new else _NONE).format(self._service)
        self._tell("\n".join([heading, *(f"  {line}" for line in new), _UNSEEN]))


def _kind_of(effect: WebEffect) -> tuple[str, str, str]:
    """One line of the app may name another file in every request."""
    is_path = effect.target.startswith("/")
    return effect.action, PurePath(effect.target).suffix if is_path else effect.target, effect.place
