"""Sends the outcome of every transaction to the URLs that the operator has configured.

The outcomes are read from the transaction log, so none is lost when this process ends.
The place's note `webhooks.json` has how far they were read, and which ones wait for a 2xx.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from contextlib import closing, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, Self
from urllib.parse import urlsplit

import msgspec

from raytx.orchestrator.core.records import Decided
from raytx.orchestrator.core.retry import RetryPolicy
from raytx.orchestrator.errors import DefiniteError, ErrorCode, IndefiniteError
from raytx.orchestrator.rpc.http_connections import Connections
from raytx.orchestrator.rpc.signed_messages import Signer
from raytx.orchestrator.serve.documents import Event, as_document, encode
from raytx.orchestrator.storage.owner_lock import try_lock
from raytx.orchestrator.storage.place import WEBHOOKS
from raytx.orchestrator.telemetry.event_log import iso
from raytx.orchestrator.transaction_log.reader import LogReader, Position
from raytx.orchestrator.user_code import describe_failure

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raytx.orchestrator.client.client import Client
    from raytx.orchestrator.transaction_log.queries import TransactionSummary

STATE_SCHEMA: Final = 1
# For all sagas that have no URL of their own
ALL_SAGAS: Final = "*"
# Outcomes that wait for a 2xx; with so many, no more are read
WAITING_MAX: Final = 1_000
SENDING_MAX: Final = 32
ANSWER_S_MAX: Final = 15
RETRY: Final = RetryPolicy(backoff_ms=1_000, backoff_ms_max=60_000)
# Another process writes the log, so there is no event to wait for
POLL_S: Final = 0.2
# Between two attempts to become the process that sends
STANDBY_S: Final = 1.0
# After an error of the disk or the log
TROUBLE_S: Final = 10.0
_LOGGER = logging.getLogger("raytx")


class WebhookState(msgspec.Struct, frozen=True):
    """`webhooks.json`.

    Attributes:
        schema: of this file.
        log: uuid of the transaction log.
        sequence: the last record of the log that was read.
        waiting: transactions among those read whose outcome has not been accepted.
        history: in which that record has its sequence; see `Position`.
    """

    schema: int
    log: str
    sequence: int
    waiting: list[str]
    history: int = 0


class Webhooks:
    """Sends outcomes while it is entered, `async with`; one process of a machine does so.

    Args:
        client: of the deployment.
        urls: by the saga's name; "*" = of all other sagas.
        secret: signs the messages, see `Signer`.

    Raises:
        DefiniteError: E_CONFIG: a URL or the secret cannot be used; E_UNKNOWN_SAGA.
    """

    def __init__(self, client: Client, urls: Mapping[str, str], secret: str) -> None:
        for saga, url in urls.items():
            if urlsplit(url).scheme not in {"http", "https"} or not urlsplit(url).hostname:
                raise DefiniteError(
                    ErrorCode.CONFIG, f"webhook of {saga}: write a URL, https://HOST/PATH"
                )
            if saga != ALL_SAGAS:
                client.deployment.app.saga(saga)
        self._client, self._signer = client, Signer(secret)
        self._receivers = {saga: Connections(url, ANSWER_S_MAX, None) for saga, url in urls.items()}
        self._place = client.deployment.place
        self._path = self._place.webhooks_path
        self._log, self._position = "", Position(0, 0)
        # Outcomes that have not been accepted, by transaction; None: its task has not begun
        self._waiting: dict[str, asyncio.Task[None] | None] = {}
        self._places = asyncio.Semaphore(SENDING_MAX)

    async def __aenter__(self) -> Self:
        lock = os.open(
            self._path.with_suffix(".lock"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600
        )
        self._running = asyncio.create_task(self._run(lock))
        return self

    async def __aexit__(self, *_: object) -> None:
        """End; what was not accepted is sent after the next start."""
        self._running.cancel()
        with suppress(asyncio.CancelledError):
            await self._running

    async def _run(self, lock: int) -> None:
        try:
            # There is no event when another process gives it up
            while not try_lock(lock):  # noqa: ASYNC110
                await asyncio.sleep(STANDBY_S)
            await self._send_all()
        finally:
            tasks = [task for task in self._waiting.values() if task is not None]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            if self._log:
                with suppress(IndefiniteError):
                    self._save(self._state())
            os.close(lock)

    async def _send_all(self) -> None:
        written = None
        while True:
            try:
                if not self._log:
                    await asyncio.to_thread(self._load)
                # At first, what waits since the last run
                unsent = [one for one, task in self._waiting.items() if task is None]
                room = WAITING_MAX - len(self._waiting)
                position, found = await asyncio.to_thread(self._read, unsent, room)
                # At once, so that what is written never counts as read what nobody sends
                self._position = position
                for one in found:
                    self._start(one)
                # The log has forgotten those whose task has not begun now
                self._waiting = {one: task for one, task in self._waiting.items() if task}
                if (state := self._state()) != written:
                    await asyncio.to_thread(self._save, state)
                    written = state
            except Exception as error:  # noqa: BLE001 - whatever it was, it is tried again
                _LOGGER.warning("webhooks wait: %s", describe_failure(error))
                await asyncio.sleep(TROUBLE_S)
            await asyncio.sleep(POLL_S)

    def _state(self) -> WebhookState:
        history, sequence = self._position
        return WebhookState(STATE_SCHEMA, self._log, sequence, list(self._waiting), history)

    def _load(self) -> None:
        """Read how far outcomes were sent; without a note, begin with what is decided from now."""
        stored = msgspec.convert(self._place.read_note(WEBHOOKS), WebhookState | None)
        with closing(LogReader(self._place.read_log())) as log:
            self._position = log.end
            if stored is not None and stored.log == log.uuid:
                self._position = log.resume(Position(stored.history, stored.sequence))
                self._waiting = dict.fromkeys(stored.waiting)
            self._log = log.uuid

    def _save(self, state: WebhookState) -> None:
        self._place.write_note(WEBHOOKS, state)

    def _read(self, unsent: list[str], room: int) -> tuple[Position, list[TransactionSummary]]:
        """Read what was decided since the last call.

        Args:
            unsent: other transactions to look up.
            room: how many decisions to read at most.

        Returns:
            How far the log was read, and the transactions that the log knows.
        """
        decided = []
        with closing(LogReader(self._place.read_log())) as log:
            history, sequence = log.resume(self._position)
            records = log.records_after(sequence) if room > 0 else iter(())
            for record in records:
                sequence = record.sequence
                if isinstance(record.record, Decided):
                    decided.append(record.record.transaction)
                    if len(decided) == room:
                        break
            known = [log.lookup(one) for one in dict.fromkeys([*unsent, *decided])]
        return Position(history, sequence), [one for one in known if one is not None]

    def _start(self, found: TransactionSummary) -> None:
        receiver = self._receivers.get(found.saga) or self._receivers.get(ALL_SAGAS)
        # A key that was cancelled before its submit has no saga; a failover may lose a decision
        if receiver is None or not found.saga or not found.decided_ms:
            self._waiting.pop(found.transaction, None)
            return
        task = asyncio.create_task(self._send(receiver, found))
        self._waiting[found.transaction] = task

    async def _send(self, receiver: Connections, found: TransactionSummary) -> None:
        """Send one outcome until it is accepted."""
        attempt, problem = 0, "not sent"
        while problem:
            attempt += 1
            try:
                async with self._places:
                    problem = await self._post(receiver, found)
            except Exception as error:  # noqa: BLE001 - whatever it was, it is tried again
                if isinstance(error, DefiniteError) and error.code == ErrorCode.UNKNOWN:
                    _LOGGER.error(  # noqa: TRY400 - no traceback needed
                        "webhook of %s is given up: the log has forgotten it", found.transaction
                    )
                    break
                problem = type(error).__name__
            if problem:
                # The 1st, 2nd, 4th, 8th ... failure
                if attempt & (attempt - 1) == 0:
                    _LOGGER.warning(
                        "webhook of %s: attempt %d: %s", found.transaction, attempt, problem
                    )
                await asyncio.sleep(RETRY.delay_ms(attempt, found.transaction) / 1_000)
        del self._waiting[found.transaction]

    async def _post(self, receiver: Connections, found: TransactionSummary) -> str:
        """Send once; returns what is wrong, "" if it was accepted."""
        outcome = await self._client.lookup(transaction=found.transaction)
        document = msgspec.structs.replace(as_document(outcome), key=found.key)
        body = encode(
            Event(
                type="transaction.committed" if outcome.committed else "transaction.aborted",
                timestamp=iso(found.decided_ms),
                saga=found.saga,
                data=document,
            )
        )
        headers = self._signer.headers(found.transaction, int(time.time()), body)
        headers["content-type"] = "application/json"
        async with asyncio.timeout(ANSWER_S_MAX):
            answer = await receiver.send(headers, body)
        accepted = HTTPStatus.OK <= answer.status < HTTPStatus.MULTIPLE_CHOICES
        return "" if accepted else f"status {answer.status}"
