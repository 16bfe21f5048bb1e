"""Tracks steps that have been prepared for too long, and schedules their inquiries, without I/O."""

from collections.abc import Collection, Iterable
from heapq import nsmallest
from itertools import islice

from raytx.actors.runtime.steps.ledger import Key
from raytx.retry import RetryPolicy

ASK_AGAIN_MS_MAX = 60_000
_DOUBLINGS_MAX = 20


class InDoubtTracker:
    """Schedules inquiries about the decisions of a service's prepared steps.

    A step is in doubt `after_ms` after its last message. A service never rolls back such a step on
    its own. Instead, the service asks the shard, with backoff and jitter, until it gets a decision.
    All times are monotonic.
    """

    def __init__(self, after_ms: int) -> None:
        self.after_ms = after_ms
        self._backoff = RetryPolicy(
            backoff_ms=after_ms, backoff_ms_max=max(ASK_AGAIN_MS_MAX, after_ms)
        )
        # For each step that has had no inquiry yet, the time when its first inquiry is due. The
        # times increase in insertion order.
        self._waiting: dict[Key, int] = {}
        # The number of inquiries about each step so far, and the time of the next one.
        self._asked: dict[Key, tuple[int, int]] = {}
        # The steps whose transaction waits on a `NotYet`, according to the latest answer.
        self._explained: set[Key] = set()
        # The steps that need no inquiry until their external call has ended.
        self._suspended: set[Key] = set()

    def __len__(self) -> int:
        return len(self._waiting) + len(self._asked)

    def __contains__(self, key: Key) -> bool:
        return key in self._waiting or key in self._asked

    @property
    def overdue(self) -> int:
        """The number of steps that have had an inquiry, or were found open at startup."""
        return len(self._asked)

    @property
    def in_doubt(self) -> int:
        """The number of steps that still have no decision or explanation after an inquiry."""
        asked = self._asked.items()
        return sum(1 for key, (times, _) in asked if times and key not in self._explained)

    def asking(self, keys: Iterable[Key]) -> None:
        """Note inquiries about these steps, which count as in doubt once one is answered."""
        self._explained.update(key for key in keys if self._asked[key][0] == 1)

    def answered(self, keys: Iterable[Key], waiting: Collection[Key]) -> list[Key]:
        """Record which of these steps have a reason to wait, and return the others."""
        doubted = [key for key in keys if key not in waiting]
        self._explained = {*self._explained, *waiting}.difference(doubted) & self._asked.keys()
        return doubted

    def add_recovered(self, keys: Iterable[Key], now_ms: int) -> None:
        """Add the steps found at startup, due at random times since services start together."""
        for key in keys:
            self._asked[key] = (0, now_ms + self.after_ms + self._backoff.delay_ms(1, key[0]))

    def refresh(self, key: Key, now_ms: int) -> None:
        """Add a prepared step, or postpone its inquiry because its prepare was retried."""
        self._forget_inquiries(key)
        self._waiting.pop(key, None)
        self._waiting[key] = now_ms + self.after_ms

    def suspend(self, key: Key) -> None:
        """Schedule no inquiry about a step until `resume`."""
        self.remove(key)
        self._suspended.add(key)

    def resume(self, key: Key, now_ms: int) -> None:
        """Track a step again, if it is suspended."""
        if key in self._suspended:
            self._suspended.remove(key)
            self.refresh(key, now_ms)

    def remove(self, key: Key) -> None:
        self._suspended.discard(key)
        if self._waiting.pop(key, None) is None:
            self._forget_inquiries(key)

    def remove_unless_refreshed(self, key: Key) -> None:
        """Drop a step that had no row, unless a later execution may have written one since."""
        self._forget_inquiries(key)

    def due(self, now_ms: int, keys_max: int) -> list[Key]:
        """Return the `keys_max` steps that have been due longest, and reschedule each one."""
        repeats = ((key, due_ms) for key, (_, due_ms) in self._asked.items())
        candidates = (*repeats, *islice(self._waiting.items(), keys_max))
        since_ms = {key: due_ms for key, due_ms in candidates if due_ms <= now_ms}
        due = list(since_ms)
        if len(due) > keys_max:
            due = nsmallest(keys_max, due, key=since_ms.__getitem__)
        for key in due:
            self._waiting.pop(key, None)
            times = self._asked.get(key, (0, 0))[0] + 1
            # Wait at least half of the maximum, because full jitter could give almost zero.
            doubled_ms = self.after_ms << min(times - 1, _DOUBLINGS_MAX)
            floor_ms = min(self._backoff.backoff_ms_max, doubled_ms) // 2
            self._asked[key] = (
                times,
                now_ms + floor_ms + self._backoff.delay_ms(times, key[0]) // 2,
            )
        return due

    def _forget_inquiries(self, key: Key) -> None:
        if self._asked.pop(key, None) is not None:
            self._explained.discard(key)
