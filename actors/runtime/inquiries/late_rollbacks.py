"""Starts the rollbacks that `late_requests` says are due.

The ledger has the request, but only the log knows the transaction's identity and the reason for its
abort. So the service asks a shard for the rollback's message again. The log keeps the transaction
for that; see `needed_transactions`.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from raytx.actors.runtime.inquiries.inquirer import INQUIRIES_MAX
from raytx.actors.runtime.inquiries.wounds import ServiceParts
from raytx.actors.runtime.providers.async_calls import AsyncCalls
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Key
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.errors import IndefiniteError
from raytx.shared_policy import late_requests
from raytx.shared_policy.late_requests import LateRollback
from raytx.telemetry.event_log import log_event
from raytx.wire.messages import Kind

LOOK_EVERY_S = 1.0


class _Tries(NamedTuple):
    """How often this process has begun one repeat, and when it may begin it again."""

    repeat: LateRollback
    begun: int = 0
    again_ms: int = 0


class LateRollbacks:
    """Used from the actor's event loop.

    Args:
        calling: contains the steps whose external call is running.
        admit: queues messages for a round.
    """

    def __init__(
        self,
        parts: ServiceParts,
        store: Store,
        runner: RoundRunner,
        *,
        calling: AsyncCalls,
        wall_ms: Callable[[], int],
        admit: Callable[[list[Work]], None],
    ) -> None:
        self._parts = parts
        self._store = store
        self._runner = runner
        self._calling = calling
        self._wall_ms = wall_ms
        self._admit = admit
        self._tries: dict[Key, _Tries] = {}
        self._task: asyncio.Task[None] | None = None

    def attend(self) -> None:
        """Look after the stored repeats, to which a round may have added."""
        if self._store.late_rollbacks and (self._task is None or self._task.done()):
            self._task = self._parts.spawn(self._run())

    async def _run(self) -> None:
        while self._store.late_rollbacks:
            await asyncio.sleep(LOOK_EVERY_S)
            due = self._due()
            if failed := [key for key in due if self._is_given_up(key)]:
                await self._give_up(failed)
            elif due:
                await self._begin(due)
        self._tries = {}

    def _is_given_up(self, key: Key) -> bool:
        repeat, begun, _ = self._tries[key]
        return late_requests.is_given_up(repeat, begun, self._wall_ms())

    def _due(self) -> list[Key]:
        now_ms = self._wall_ms()
        earlier = self._tries
        self._tries = {}
        # Copy the repeats, because the writer's thread changes them.
        for key, repeat in self._store.late_rollbacks.copy().items():
            if repeat.due_ms <= now_ms:
                tries = earlier.get(key)
                self._tries[key] = tries if tries and tries.repeat == repeat else _Tries(repeat)
        ready = (key for key, tries in self._tries.items() if tries.again_ms <= now_ms)
        return [key for key in ready if key not in self._calling][:INQUIRIES_MAX]

    async def _begin(self, keys: list[Key]) -> None:
        inquiries = self._runner.inquiries(keys).values()
        try:
            answers = await self._parts.owner.ask(
                [replace(one, is_finished=True) for one in inquiries]
            )
        except IndefiniteError:
            # No shard has answered, so the next look asks again.
            return
        for key in keys:
            repeat, begun, _ = self._tries[key]
            again_ms = self._wall_ms() + late_requests.retry_ms(begun + 1)
            self._tries[key] = _Tries(repeat, begun + 1, again_ms)
        commands = (command for bundle in answers for command in bundle.commands)
        rollbacks = (command for command in commands if command.kind is Kind.ROLLBACK)
        if works := [Work(command, "", is_late_rollback=True) for command in rollbacks]:
            self._admit(works)

    async def _give_up(self, keys: list[Key]) -> None:
        await self._parts.writer.result(partial(self._store.drop_late_rollbacks, keys))
        for transaction, step in keys:
            log_event(
                "late_rollback_failed",
                level="ERROR",
                transaction=transaction,
                service=self._parts.name,
                step=step,
                message=(
                    "the step was rolled back, but the repeat of its rollback has failed for a "
                    "day: look it up at the provider, in case its prepare arrived late"
                ),
            )
