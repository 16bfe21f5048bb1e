"""The external calls that have ended, by a timeout or a cancel, while their threads run on.

A plain handler's thread keeps its call's slot, since it may still be talking to the provider. Each
step gets only a few such threads and slots, so that its retries cannot crowd out the other steps.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raytx.actors.runtime.providers.call_queues import Claim
from raytx.actors.runtime.providers.thread_jobs import ThreadJobs, prepare_has_threads
from raytx.actors.runtime.steps.ledger import Key
from raytx.retry import GIVE_SDK_TIMEOUT
from raytx.shared_policy.late_requests import LATE_MS_MAX
from raytx.telemetry.event_log import log_event

# The limit on a step's slots, and on the hung calls of each of its handlers.
PER_STEP_MAX: Final = 2
# The status names this many places at which calls hang.
PLACES_SHOWN_MAX: Final = 5

# How long a thread that has outlived its call is awaited, or keeps its slot.
THREADS_S_MAX = LATE_MS_MAX / 1_000
THREADS_POLL_S = 0.1
_OUTLIVES_STEP: Final = (
    f"a thread of the prepare is still running after {THREADS_S_MAX / 60:g} min. If it reaches the "
    "provider after the step's last rollback, nothing undoes its effect: look the step up there, "
    "and give your SDK a timeout"
)


@dataclass(eq=False, slots=True)
class _LeftCall:
    jobs: ThreadJobs
    handler: str
    claim: Claim | None
    # These are times on the loop's clock.
    hangs_from_s: float
    counts_until_s: float
    # The handler and its line, once the call has exceeded `call_ms_max`.
    place: str = ""
    # Whether the thread may still act after the last rollback, and nobody has been warned yet.
    may_outlive_step: bool = False


class HungCalls:
    """Used from one event loop. `release` frees a slot."""

    def __init__(self, service: str, release: Callable[[Claim], None]) -> None:
        self._service = service
        self._release = release
        self._left: dict[Key, list[_LeftCall]] = {}

    def end(self, key: Key, jobs: ThreadJobs | None, claim: Claim, handler: str) -> None:
        """Free the slot of a call that has ended, unless its plain handler is still running."""
        if jobs is None or not (jobs.due_s and jobs.is_running):
            self._release(claim)
            return
        kept = claim if jobs.runs_handler else None
        if kept is None:
            self._release(claim)
        loop = asyncio.get_running_loop()
        if not self._left:
            loop.call_later(THREADS_POLL_S, self._look)
        call = _LeftCall(jobs, handler, kept, jobs.due_s, loop.time() + THREADS_S_MAX)
        call.may_outlive_step = handler.startswith("prepare_")
        self._left.setdefault(key, []).append(call)

    def obstacle(self, key: Key, handler: str) -> str:
        """Say why a step must not call this handler yet; "" if it may."""
        now_s = asyncio.get_running_loop().time()
        calls = self._left.get(key, ())
        hung = [one for one in calls if one.handler == handler and now_s < one.counts_until_s]
        if len(hung) < PER_STEP_MAX:
            return ""
        return (
            f"{handler} is not called again while the threads of {len(hung)} earlier calls "
            f"hang{hung[-1].jobs.line()}: {GIVE_SDK_TIMEOUT}"
        )

    def make_room(self, key: Key) -> None:
        """Free the oldest slots of a step that is about to take another."""
        keeping = [call for call in self._left.get(key, ()) if call.claim is not None]
        for call in keeping[: 1 - PER_STEP_MAX]:
            self._free(call)

    def report(self) -> dict[str, int]:
        """Count the hung calls by their handler and line."""
        places = Counter(one.place for calls in self._left.values() for one in calls if one.place)
        return dict(places.most_common(PLACES_SHOWN_MAX))

    def _look(self) -> None:
        loop = asyncio.get_running_loop()
        for key, calls in list(self._left.items()):
            calls[:] = [call for call in calls if self._follow(key, call, loop.time())]
            if not calls:
                del self._left[key]
        if self._left:
            loop.call_later(THREADS_POLL_S, self._look)

    def _follow(self, key: Key, call: _LeftCall, now_s: float) -> bool:
        """Return whether the call's thread is still running."""
        is_running = call.jobs.is_running
        if not is_running or now_s >= call.counts_until_s:
            self._free(call)
        if is_running and not call.place and now_s >= call.hangs_from_s:
            call.place = f"{call.handler}{call.jobs.line()}"
            self._warn("call_hangs", key, f"a thread hangs in {call.place}: {GIVE_SDK_TIMEOUT}")
        if is_running and call.may_outlive_step and now_s >= call.counts_until_s:
            call.may_outlive_step = False
            self._warn("thread_outlives_step", key, _OUTLIVES_STEP)
        return is_running

    def _warn(self, event: str, key: Key, message: str) -> None:
        transaction, step = key
        log_event(
            event,
            level="WARNING",
            transaction=transaction,
            service=self._service,
            step=step,
            message=message,
        )

    def _free(self, call: _LeftCall) -> None:
        if call.claim is not None:
            self._release(call.claim)
            call.claim = None


async def wait_for_threads(key: Key) -> None:
    """Wait, for a limited time, until no call of a step's prepare has a thread any more."""
    time_s = asyncio.get_running_loop().time
    until_s = time_s() + THREADS_S_MAX
    while prepare_has_threads(key) and time_s() < until_s:  # noqa: ASYNC110 - the threads may be an earlier actor's
        await asyncio.sleep(THREADS_POLL_S)
