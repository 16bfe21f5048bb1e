"""Asks the shards for the decisions of steps that a service has held for too long.

The inquiries find steps whose commit or rollback was lost. The `in_doubt` module decides when to
ask.
"""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial

from raytx.actors.runtime.inquiries.wounds import ServiceParts
from raytx.actors.runtime.locking.runner import SerializableRunner
from raytx.actors.runtime.providers.async_calls import AsyncCalls
from raytx.actors.runtime.rounds.in_doubt import InDoubtTracker
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Key
from raytx.actors.runtime.stored_state.store import Store
from raytx.errors import IndefiniteError
from raytx.telemetry.event_log import log_event
from raytx.wire.messages import CommandBundle

# The maximum number of rows in one call to the shards.
INQUIRIES_MAX = 256
# The number of open steps that are tracked from startup. Any further open steps are read in pages,
# with a pause after each page. Such a step is tracked only if its flow is not asleep and fewer than
# `OVERDUE_MAX` steps are overdue.
RECOVERED_MAX = 1_024
OVERDUE_MAX = 4_096
# The pause keeps the sweep from slowing down new work. The sweep is not urgent, because it only
# finds steps whose commit or rollback was lost.
SWEEP_PAUSE_S = 0.5
SWEEP_AGAIN_S = 60.0


class Inquirer:
    """Sends a service's inquiries, one call at a time.

    Args:
        calling: contains the steps whose external call is running.
        now_ms: a monotonic clock.
        wake: notifies an idle actor that there are steps to track again.
    """

    def __init__(
        self,
        parts: ServiceParts,
        store: Store,
        runner: RoundRunner,
        in_doubt: InDoubtTracker,
        *,
        calling: AsyncCalls,
        now_ms: Callable[[], int],
        wake: Callable[[], None],
    ) -> None:
        self._parts = parts
        self._store = store
        self._runner = runner
        self._in_doubt = in_doubt
        self._calling = calling
        self._now_ms = now_ms
        self._wake = wake
        self._compensates = not isinstance(runner, SerializableRunner)
        self._inquiry: asyncio.Task[None] | None = None

    def sweep_after(self, held: list[Key]) -> None:
        """Start sweeping the open steps after `held`, if the store may have more of them."""
        if len(held) >= RECOVERED_MAX:
            self._parts.spawn(self._count_open_rows())
            self._parts.spawn(self._sweep_open_steps(held[-1]))

    def ask_if_due(self) -> None:
        """Start an inquiry about the steps that are due, unless an inquiry is still running."""
        if self._inquiry is None or self._inquiry.done():
            due = self._due()
            self._inquiry = self._parts.spawn(self._inquire_all(due)) if due else None

    async def _inquire_all(self, due: list[Key]) -> None:
        """Ask for the decisions of steps that have been prepared for too long."""
        while due:
            # These steps are waiting for an external call, not for a decision.
            for key in due:
                if key in self._calling:
                    self._in_doubt.suspend(key)
            if others := [key for key in due if key not in self._calling]:
                await self._inquire(others)
            due = self._due()

    def _due(self) -> list[Key]:
        due = self._in_doubt.due(self._now_ms(), INQUIRIES_MAX)
        self._in_doubt.asking(due)
        return due

    async def _inquire(self, keys: list[Key]) -> None:
        held = await self._parts.writer.result(partial(self._runner.still_open, keys))
        for key in set(keys).difference(held):
            self._in_doubt.remove_unless_refreshed(key)
        if not held:
            return
        self._parts.meter.inquiries += len(held)
        try:
            answers = await self._parts.owner.ask(list(held.values()))
        except IndefiniteError as error:
            log_event(
                "owner_unreachable",
                level="WARNING",
                service=self._parts.name,
                code=error.code,
                message=error.message,
            )
            answers = []
        # An empty prepare gives a reason to wait, and any other command is the decision. A step
        # whose commit or rollback keeps failing is therefore not in doubt.
        waiting = {
            (command.transaction, command.step) for bundle in answers for command in bundle.commands
        }
        waiting.update(self._let_sleep(held, answers))
        if doubted := self._in_doubt.answered(held, waiting):
            transaction, step = doubted[0]
            log_event(
                "in_doubt",
                level="WARNING",
                service=self._parts.name,
                transaction=transaction,
                step=step,
                rows=len(doubted),
                message="asked for the decision of steps that have been prepared for too long",
            )
        self._parts.obey(answers)

    def _let_sleep(self, held: Iterable[Key], answers: list[CommandBundle]) -> list[Key]:
        """Stop tracking the steps of sleeping flows, and return those steps.

        These steps are in the transaction log, so a shard will finish them without an inquiry.
        Locking steps are not logged, so they remain tracked.
        """
        asleep = {transaction for bundle in answers for transaction in bundle.asleep}
        keys = [key for key in held if key[0] in asleep and self._compensates]
        for key in keys:
            self._in_doubt.remove(key)
        if keys:
            self._parts.writer.run(partial(self._runner.forget, keys), lambda _: None, writes=False)
        return keys

    async def _count_open_rows(self) -> None:
        """Count the open rows in small jobs, so that rounds can run in between."""
        is_done = False
        while not is_done:
            is_done = await self._parts.writer.result(
                partial(self._store.count_open_rows, RECOVERED_MAX)
            )

    async def _sweep_open_steps(self, after: Key) -> None:
        """Ask about the open steps that did not fit into the tracker at startup."""
        newest = await self._parts.writer.result(self._store.tables.newest_transaction)
        await asyncio.sleep(self._in_doubt.after_ms / 1_000)
        start: Key | None = after
        while (start := await self._sweep_from(start, newest)) is not None:  # noqa: ASYNC110 - no event reports that shards answer again
            await asyncio.sleep(SWEEP_AGAIN_S)

    async def _sweep_from(self, after: Key | None, newest: str) -> Key | None:
        """Sweep once, and return where to resume if some steps were left untracked."""
        again = None
        while after is not None:
            page = await self._parts.writer.result(
                partial(self._store.open_keys, after, INQUIRIES_MAX)
            )
            if not await self._sweep_page([key for key in page if key not in self._in_doubt]):
                again = again or after
            after = page[-1] if len(page) == INQUIRIES_MAX and page[-1][0] <= newest else None
            await asyncio.sleep(SWEEP_PAUSE_S)
        return again

    async def _sweep_page(self, keys: list[Key]) -> bool:
        """Ask about steps, and track those not asleep. Return False if the tracker is full."""
        self._parts.meter.inquiries += len(keys)
        held = self._runner.inquiries(keys)
        answers = await self._parts.owner.ask_holders(list(held.values()))
        self._parts.obey(answers)
        for key in self._let_sleep(held, answers):
            del held[key]
        if held and self._in_doubt.overdue >= OVERDUE_MAX:
            return False
        left = [key for key in held if key not in self._in_doubt]
        self._in_doubt.add_recovered(left, self._now_ms())
        self._wake()
        return True


def first_open_steps(store: Store, runner: RoundRunner) -> list[Key]:
    """Read the open steps that are tracked from the start; runs in the writer's thread."""
    store.count_open_rows(RECOVERED_MAX)
    return runner.open_keys(RECOVERED_MAX)
