"""`Schedule`: starts a transaction at each tick of a cron expression."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import KW_ONLY, dataclass
from datetime import datetime
from functools import cached_property
from typing import Any, Literal
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from raytx.app_code.cpu_limit import thread_limit
from raytx.app_code.time_limit import CALL_S_MAX, TookTooLongError
from raytx.app_code.user_code import describe_failure, fresh_context, location_of
from raytx.application.cron import Cron, CronError, tick_text
from raytx.definitions.definition import NAME, Definition, check_function
from raytx.errors import DefiniteError, ErrorCode, invalid_input
from raytx.limits import clipped

_POLICIES = ("all", "last", "none")
_OVERLAPS = ("allow", "skip", "queue")


@dataclass(frozen=True, eq=False)
class Schedule:
    """Starts a transaction at each time (tick) that matches `cron`, with the key `NAME/UTC-TIME`.

    A tick for a fixed time of day runs exactly once, even when daylight saving begins or ends.

    Missed ticks start all at once by default, and one after another if `overlap` is "skip" or
    "queue". "skip" does not drop them for overlapping each other, because it was the outage that
    delayed them. `missed` applies to the ticks in the queue too.

    Args:
        name: lower-case letters, digits and _.
        flow: a `Flow` of the app, or its name. The newest or the pinned version runs.
        cron: five fields: minute, hour, day of month, month and day of week.
        input: a function that builds the flow's input from the tick's time, which is a `datetime`
            in `zone`.
        zone: an IANA time zone, such as "Europe/London".
        missed: what to do with ticks that were missed during an outage or a pause: start "all" of
            them (oldest first), only the "last", or "none".
        overlap: what to do with a tick while the previous tick is open: "allow" it to start, "skip"
            it, or "queue" it until the previous one has ended. A tick is open until its transaction
            and its batches have ended, including each batch's `then`.

    Raises:
        DefiniteError: E_SAGA_DEFINITION, naming the schedule and the argument.
    """

    name: str
    flow: Definition | str
    _: KW_ONLY
    cron: str
    input: Callable[[datetime], Any]
    zone: str = "UTC"
    missed: Literal["all", "last", "none"] = "all"
    overlap: Literal["allow", "skip", "queue"] = "allow"

    def __post_init__(self) -> None:
        if not isinstance(self.name, str) or not NAME.fullmatch(self.name):
            raise self._error(
                "`name` must be 1 to 64 lower-case letters, digits and _, and begin with a letter"
            )
        if not isinstance(self.flow, Definition | str):
            raise self._error(
                f"`flow` must be a Flow, a Saga or the name of one; got {self.flow!r}"
            )
        if self.missed not in _POLICIES:
            raise self._error(f'`missed` must be "all", "last" or "none"; got {self.missed!r}')
        if self.overlap not in _OVERLAPS:
            raise self._error(f'`overlap` must be "allow", "skip" or "queue"; got {self.overlap!r}')
        check_function(f"schedule {self.name!r}: `input`", self.input, "the tick's time")
        self._check_zone()
        self._check_cron()

    @property
    def flow_name(self) -> str:
        return self.flow if isinstance(self.flow, str) else self.flow.name

    @property
    def rule(self) -> str:
        """The expression and the zone, which together determine the ticks."""
        return " ".join([*self.cron.split(), self.zone])

    def ticks_after(self, after_ms: int) -> Iterator[int]:
        """Yield the times of the ticks after a time, in Unix ms."""
        return self._cron.ticks_after(after_ms)

    def key_of(self, tick_ms: int) -> str:
        return f"{self.name}/{tick_text(tick_ms)}"

    def encode_input(self, flow: Definition, tick_ms: int) -> bytes:
        """Build and encode the input of a tick.

        Raises:
            DefiniteError: E_INVALID_INPUT, naming the line of the `input` function.
        """

        def build() -> bytes:
            return flow.encode_input(self.input(self._cron.local_time(tick_ms)))

        try:
            payload: bytes = thread_limit().call(CALL_S_MAX, fresh_context().run, build)
        except DefiniteError as error:
            problem = f"returned an invalid input: {error.message}{location_of(self.input)}"
        except TookTooLongError as error:
            problem = f"did not return within {CALL_S_MAX:g} s{error.where}"
        except BaseException as error:  # noqa: BLE001 - the app's code may raise anything
            problem = f"raised {describe_failure(error)}"
        else:
            return payload
        raise invalid_input(clipped(f"its `input` function {problem}"))

    @cached_property
    def _cron(self) -> Cron:
        return Cron.parse(self.cron, self.zone)

    def _check_zone(self) -> None:
        zone: object = self.zone
        if isinstance(zone, ZoneInfo):
            raise self._error(f"`zone` is a ZoneInfo; pass its name instead: {zone.key!r}")
        try:
            ZoneInfo(self.zone)
        except ZoneInfoNotFoundError, ValueError, TypeError, OSError:
            raise self._error(
                f'`zone` must be an IANA time zone, such as "Europe/London"; got {self.zone!r}'
            ) from None

    def _check_cron(self) -> None:
        try:
            Cron.parse(self.cron, self.zone)
        except CronError as error:
            raise self._error(f"`cron` {error}; got {self.cron!r}") from None

    def _error(self, message: str) -> DefiniteError:
        return DefiniteError(ErrorCode.SAGA_DEFINITION, f"schedule {self.name!r}: {message}")
