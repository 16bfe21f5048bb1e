"""The queue of each key, stored as a linked list so that no operation depends on its length.

The entry `queue/KEY` has the first and the last transaction of a queue. The entry `ID/KEY` has the
transactions before and after the one with that id. An empty text stands for none.
"""

from collections.abc import Iterable

from raytx.actors.runtime.handler_state.state import State
from raytx.orchestrator.wire.messages import LockWait


class KeyQueues:
    def __init__(self, state: State) -> None:
        self._state = state

    def holder_of(self, key: str) -> str:
        first, _ = self._pair("queue", key)
        return first

    def obstacle(self, transaction: str, keys: Iterable[str]) -> LockWait | None:
        """Return a key that another transaction has, or None if this one has all of its keys."""
        holders = (LockWait(key, self.holder_of(key)) for key in keys)
        return next((lock for lock in holders if lock.holder != transaction), None)

    def join(self, transaction: str, key: str) -> None:
        first, last = self._pair("queue", key)
        self._put(transaction, key, last, "")
        if last:
            before_last, _ = self._pair(last, key)
            self._put(last, key, before_last, transaction)
        self._put("queue", key, first or transaction, transaction)

    def leave(self, transaction: str, key: str) -> None:
        first, last = self._pair("queue", key)
        before, after = self._pair(transaction, key)
        del self._state[f"{transaction}/{key}"]
        if before:
            self._put(before, key, self._pair(before, key)[0], after)
        if after:
            self._put(after, key, before, self._pair(after, key)[1])
        if before or after:
            self._put("queue", key, first if before else after, last if after else before)
        else:
            del self._state[f"queue/{key}"]

    def _pair(self, owner: str, key: str) -> tuple[str, str]:
        left, right = self._state.get(f"{owner}/{key}", ("", ""))
        return left, right

    def _put(self, owner: str, key: str, left: str, right: str) -> None:
        self._state[f"{owner}/{key}"] = [left, right]
