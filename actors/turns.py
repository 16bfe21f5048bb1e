"""`Turns`: a service that lets one transaction at a time work on a key, in order of arrival.

The queues are ordinary state, and a place in one is an ordinary stored vote. `TurnsRunner` passes
a turn on, and the shard's part is in `orchestrator/core/commit/turns.py`.
"""

from collections.abc import Awaitable, Callable

from pydantic import BaseModel

from raytx.actors.runtime.turns.turns_runner import KeyQueues
from raytx.actors.service import NotYet, Service, State
from raytx.app_code.coroutines import CallSite, caller_site
from raytx.definitions.asked import Asked
from raytx.definitions.definition import check_key
from raytx.definitions.tx import Tx
from raytx.limits import TURN_KEYS_MAX
from raytx.wire.step_names import AT_TURNS, JOIN, TURNS


class TurnRequest(BaseModel, frozen=True):
    transaction: str
    keys: tuple[str, ...]


class Turns(Service):
    """Lets only one transaction at a time work on a key, such as an account, in any flow.

    List an instance among the services of each flow that calls `take`. All instances in an app
    share their keys.
    """

    name = TURNS

    async def take(self, tx: Tx, key: str, /, *more: str) -> None:
        """Wait until all transactions that have asked for one of these keys earlier have ended.

        The transaction keeps its turn until all of its steps have been committed or rolled back,
        including those before this call. It also keeps the turn while it sleeps or is parked.

        Args:
            tx: the flow's `Tx`.
            key: any text of up to 256 bytes, such as `f"account/{number}"`.
            more: further keys, up to 1,000 in all.

        Note:
            A flow can call this once, before its first `transact_` step, and not within
            `tx.attempt`, `tx.gather` or a subflow. Turns therefore cannot deadlock.
        """
        _check_take(tx._asked.checked(), [key, *more])  # noqa: SLF001 - this is a part of `Tx`
        keys = sorted({str.__str__(one) for one in (key, *more)})
        request = TurnRequest(transaction=tx._id, keys=tuple(keys))  # noqa: SLF001
        site = caller_site()
        if not await _step_at(site, tx, self.prepare_turn, request):
            await _step_at(site, tx, self.prepare_turn_wait, request)

    def prepare_turn(self, state: State, request: TurnRequest) -> bool:
        # Join all queues at once, so that any two transactions have the same order in each.
        queues = KeyQueues(state)
        for key in request.keys:
            queues.join(request.transaction, key)
        return queues.obstacle(request.transaction, request.keys) is None

    def commit_turn(self, state: State, request: TurnRequest, result: bool) -> None:  # noqa: ARG002, FBT001
        for key in request.keys:
            KeyQueues(state).leave(request.transaction, key)

    rollback_turn = commit_turn

    def prepare_turn_wait(self, state: State, request: TurnRequest) -> NotYet | None:
        lock = KeyQueues(state).obstacle(request.transaction, request.keys)
        if lock is None:
            return None
        return NotYet(f"transaction {lock.holder} has the turn at {lock.key!r}")

    def commit_turn_wait(self, state: State, request: TurnRequest, result: None) -> None: ...

    rollback_turn_wait = commit_turn_wait


def _step_at(
    site: CallSite, tx: Tx, handler: Callable[[State, TurnRequest], object], request: TurnRequest
) -> Awaitable[object]:
    """Make a step whose errors name the flow's line, and not a line of this file."""
    pending = tx.step(handler, request)
    tx._asked.steps[-1].site = site  # noqa: SLF001 - this is a part of `Tx`
    return pending


def _check_take(asked: Asked, keys: list[str]) -> None:
    """Refuse a call that could end in a deadlock, or give the turn up too early."""
    if problem := next(filter(None, map(check_key, keys)), None):
        asked.refuse(f"turns.take: {problem}")
    if len(keys) > TURN_KEYS_MAX:
        asked.refuse(f"turns.take has {len(keys)} keys, but the limit is {TURN_KEYS_MAX}")
    if asked.blocks or asked.is_child:
        asked.refuse(
            "a turn lasts until its transaction ends, so take it outside of any tx.attempt, "
            "tx.gather or subflow"
        )
    if f"{TURNS}.{JOIN}" not in asked.targets:
        asked.refuse("a flow that takes a turn must list its Turns in services=[...]")
    if first := next((one for one in asked.steps if one.locking or one.kind in AT_TURNS), None):
        asked.refuse(
            f"a turn cannot follow step {first.name!r}, for which others may be waiting: take all "
            "keys in one call, before the flow's first transact_ step"
        )
