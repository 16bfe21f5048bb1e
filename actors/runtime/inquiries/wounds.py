"""Sends the wounds of a serializable service to the shards.

A wound asks a younger transaction to give up its locks, because an older transaction is waiting for
those locks.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from raytx.actors.runtime.locking.runner import SerializableRunner
from raytx.actors.runtime.metrics import ServiceMeter
from raytx.rpc.transport import RemoteOwners
from raytx.storage.writer_thread import Writer
from raytx.wire.messages import CommandBundle, Inquiry
from raytx.wire.statuses import LockWaitReport

# The status lists at most this many steps that wait for a lock.
WAITS_SHOWN_MAX = 100


@dataclass(frozen=True, slots=True)
class ServiceParts:
    """The parts that `Inquirer` and `WoundSender` both use to ask shards about open steps.

    Args:
        owner: reaches the shard that owns a transaction.
        writer: runs the jobs that use the database or the lock table.
        spawn: starts a task whose failure stops the actor.
        obey: queues the commits and rollbacks in the shards' answers.
    """

    name: str
    owner: RemoteOwners
    writer: Writer
    meter: ServiceMeter
    spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
    obey: Callable[[list[CommandBundle]], None]


class WoundSender:
    """Sends each new wound once, and repeats the wounds while steps wait for locks."""

    def __init__(self, parts: ServiceParts, runner: SerializableRunner) -> None:
        self._parts = parts
        self._runner = runner
        self._unsent: list[Inquiry] = []
        self._is_sending = False
        self._is_repeating = False
        # The steps that were waiting when the wounds were last resent.
        self._waits: list[LockWaitReport] = []

    def send_new(self) -> None:
        """Send the wounds of the round that has just finished."""
        self._unsent += self._runner.contests.new_wounds(self._runner.fence.epochs)
        if self._unsent and not self._is_sending:
            self._is_sending = True
            self._parts.spawn(self._send_unsent())

    def repeat(self) -> None:
        """Resend the wounds and ask about contested holders, whose shards may have crashed."""
        if len(self._runner.locks.entries) > 1:
            self._parts.spawn(self._repeat())

    def oldest_waits(self, *, is_round_running: bool) -> list[LockWaitReport]:
        """List the steps that wait for a lock; during a round, the list may be out of date."""
        if not self._runner.locks.waiting:
            return []
        return self._waits if is_round_running else self._runner.contests.waits(WAITS_SHOWN_MAX)

    async def _send_unsent(self) -> None:
        """Send the unsent wounds, one call at a time. If a shard hangs, `repeat` still works."""
        while self._unsent:
            wounds = self._unsent
            self._unsent = []
            await self._ask_holders(wounds)
        self._is_sending = False

    async def _repeat(self) -> None:
        # Do not queue a second job while the first is still waiting for the writer.
        if self._is_repeating:
            return
        self._is_repeating = True

        def collect() -> tuple[list[Inquiry], list[LockWaitReport]]:
            contests = self._runner.contests
            inquiries = contests.repeated(self._runner.fence.epochs)
            return inquiries, contests.waits(WAITS_SHOWN_MAX)

        inquiries, self._waits = await self._parts.writer.result(collect)
        self._is_repeating = False
        if inquiries:
            await self._ask_holders(inquiries)

    async def _ask_holders(self, inquiries: list[Inquiry]) -> None:
        self._parts.meter.wounds += sum(inquiry.wound for inquiry in inquiries)
        self._parts.obey(await self._parts.owner.ask_holders(inquiries))
