"""Sends the outcome of every transaction to the URLs that the operator has configured.

Outcomes are read from the transaction log, so no outcome is lost when this process exits. The file
`webhooks.json` records how far the log was read, and which outcomes still await a 2xx response.

Every limit applies per flow, so a hung receiver or an unavailable service delays no other flow. A
flow with too many undelivered outcomes falls behind in the log and catches up later.

A 429 or 503 with `Retry-After` pauses the deliveries to its URL. A key that was cancelled before
its submit gets no webhook.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import os
import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from contextlib import suppress
from http import HTTPStatus
from itertools import islice
from typing import Final, NamedTuple, Self

import msgspec

from raytx.admin.deployed import open_log
from raytx.app_code.user_code import describe_failure
from raytx.application.app import App
from raytx.client.client import Client
from raytx.client.handle import Outcome
from raytx.client.json_forms import needs_log
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, RaytxError, config_error
from raytx.orchestrator.transaction_log.queries import TransactionSummary
from raytx.orchestrator.transaction_log.reader import LogReader, ReadPosition, StoredRecord
from raytx.retry import RetryPolicy
from raytx.rpc.http_connections import Connections, Signer, configured_proxy, is_http_url
from raytx.serve.documents import Event, as_document, encode
from raytx.storage.owner_lock import try_lock
from raytx.storage.place import WEBHOOKS
from raytx.telemetry.event_log import iso
from raytx.wire.records import Decided, StoredTransaction

STATE_SCHEMA: Final = 1
# This key selects the URL for all flows that have none of their own.
ALL_FLOWS: Final = "*"
# Once this many outcomes of a flow are waiting for a 2xx response, reading pauses for that flow.
WAITING_MAX: Final = 1_000
# The maximum number of concurrent requests for one flow.
SENDING_MAX: Final = 32
# The maximum number of records that one pass over the log reads.
READ_MAX: Final = 10_000
ANSWER_S_MAX: Final = 15
# A failed delivery is retried at intervals that grow from 1 s to a minute.
RETRY: Final = RetryPolicy(backoff_ms=1_000, backoff_ms_max=60_000)
# The log must be polled, because another process writes it.
POLL_S: Final = 0.2
# The delay between attempts to become the sending process.
STANDBY_S: Final = 1.0
# The delay after a disk or log error.
TROUBLE_S: Final = 10.0
_LOGGER = logging.getLogger("raytx")


class WebhookState(msgspec.Struct, frozen=True):
    """The content of `webhooks.json`.

    Attributes:
        log: the log's uuid.
        history: together with `sequence`, the `ReadPosition` of the last record read.
        waiting: the transactions whose outcome was read but has not been accepted by its receiver.
        behind: the last record read for each flow that has fallen behind `sequence`.
    """

    schema: int
    log: str
    sequence: int
    waiting: list[str]
    history: int = 0
    behind: dict[str, int] = {}


class _Delivery(NamedTuple):
    flow: str
    task: asyncio.Task[None]


class Webhooks:
    """Sends outcomes while its `async with` block runs. Only one process per machine sends.

    `urls` maps flow names to URLs, and the key "*" covers all other flows. `secret` may be such a
    mapping too. An unusable URL, secret or proxy raises E_CONFIG.
    """

    def __init__(
        self, client: Client, urls: Mapping[str, str], secret: str | Mapping[str, str]
    ) -> None:
        for flow, url in urls.items():
            if not is_http_url(url):
                raise config_error(f"the webhook of {flow} must be a URL such as https://HOST/PATH")
            if flow != ALL_FLOWS:
                client.deployment.app.flow_named(flow)
        configured_proxy()
        self._client = client
        signers = _signers(client.deployment.app, urls, secret)
        by_url = {url: _Receiver(url, signers) for url in urls.values()}
        self._receivers = {flow: by_url[url] for flow, url in urls.items()}
        self._place = client.deployment.place
        self._path = self._place.webhooks_path
        self._log = ""
        self._position = ReadPosition(0, 0)
        self._behind: dict[str, int] = {}
        # Transactions whose outcomes the previous run did not deliver. They stay here until they
        # move to `_waiting`.
        self._left_over: list[str] = []
        self._waiting: dict[str, _Delivery] = {}

    @property
    def sockets_max(self) -> int:
        flows = {flow.name for flow in self._client.deployment.app.flows}
        return SENDING_MAX * len(flows if ALL_FLOWS in self._receivers else self._receivers)

    async def __aenter__(self) -> Self:
        lock = os.open(
            self._path.with_suffix(".lock"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600
        )
        self._running = asyncio.create_task(self._run(lock))
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop sending. Undelivered outcomes are sent after the next start."""
        self._running.cancel()
        with suppress(asyncio.CancelledError):
            await self._running

    async def _run(self, lock: int) -> None:
        try:
            # Poll, because there is no notification when another process releases the lock.
            while not try_lock(lock):  # noqa: ASYNC110
                await asyncio.sleep(STANDBY_S)
            await self._send_all()
        finally:
            tasks = [delivery.task for delivery in self._waiting.values()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            if self._log:
                with suppress(IndefiniteError):
                    self._save(self._state())
            os.close(lock)
            for receiver in self._receivers.values():
                await receiver.connections.aclose()

    async def _send_all(self) -> None:
        written = None
        while True:
            try:
                if not self._log:
                    await asyncio.to_thread(self._load)
                waiting = Counter(delivery.flow for delivery in self._waiting.values())
                # Do not await anything between this read and the queueing of its outcomes, because
                # every outcome that counts as read must already be queued.
                self._position, self._behind, found = await asyncio.to_thread(self._read, waiting)
                self._left_over = []
                for summary in found:
                    self._start(summary)
                if (state := self._state()) != written:
                    await asyncio.to_thread(self._save, state)
                    written = state
            except Exception as error:  # noqa: BLE001 - every failure is retried
                _LOGGER.warning("webhooks are paused after an error: %s", describe_failure(error))
                await asyncio.sleep(TROUBLE_S)
            await asyncio.sleep(POLL_S)

    def _state(self) -> WebhookState:
        history, sequence = self._position
        waiting = [*self._left_over, *self._waiting]
        return WebhookState(STATE_SCHEMA, self._log, sequence, waiting, history, self._behind)

    def _load(self) -> None:
        """Read the stored position. If no position is stored, start at the end of the log."""
        stored = msgspec.convert(self._place.read_note(WEBHOOKS), WebhookState | None)
        with open_log(self._place) as log:
            self._position = log.end
            if stored is not None and stored.log == log.uuid:
                self._position = log.resume(ReadPosition(stored.history, stored.sequence))
                self._left_over = stored.waiting
                self._behind = stored.behind
            self._log = log.uuid

    def _save(self, state: WebhookState) -> None:
        self._place.write_note(WEBHOOKS, state)

    def _read(
        self, waiting: Counter[str]
    ) -> tuple[ReadPosition, dict[str, int], list[TransactionSummary]]:
        """Read new decisions for the flows that are below their limit of undelivered outcomes.

        Returns the new position, the flows that have fallen behind that position, and the decided
        transactions.
        """
        with open_log(self._place) as log:
            history, head = log.resume(self._position)
            # A failover may have cut off the end of the log.
            behind = {flow: min(last, head) for flow, last in self._behind.items()}
            found = [summary for summary in map(log.lookup, self._left_over) if summary is not None]
            waiting.update(summary.flow for summary in found)
            for flow in [flow for flow in behind if waiting[flow] < WAITING_MAX]:
                more, last = _catch_up(
                    log, flow, behind.pop(flow), head, WAITING_MAX - waiting[flow]
                )
                found += more
                waiting[flow] += len(more)
                if last < head:
                    behind[flow] = last
            for record in islice(log.records_after(head), READ_MAX):
                head = record.sequence
                one = _decided(log, record)
                if one is None or one.flow in behind or self._receiver_of(one) is None:
                    continue
                if waiting[one.flow] < WAITING_MAX:
                    found.append(one)
                    waiting[one.flow] += 1
                else:
                    behind[one.flow] = head - 1
        return ReadPosition(history, head), behind, found

    def _receiver_of(self, found: TransactionSummary) -> _Receiver | None:
        # A key that was cancelled before its submit has no flow, and a failover may have lost the
        # decision.
        if not found.flow or not found.decided_ms:
            return None
        return self._receivers.get(found.flow) or self._receivers.get(ALL_FLOWS)

    def _start(self, found: TransactionSummary) -> None:
        # After a failover, a transaction may be decided a second time.
        if (earlier := self._waiting.pop(found.transaction, None)) is not None:
            earlier.task.cancel()
        if (receiver := self._receiver_of(found)) is not None:
            task = asyncio.create_task(self._send(receiver, found))
            self._waiting[found.transaction] = _Delivery(found.flow, task)

    async def _send(self, receiver: _Receiver, found: TransactionSummary) -> None:
        attempt = 0
        problem = "not sent"
        while problem:
            attempt += 1
            try:
                # The results of a commit come from its services, so this call waits while a service
                # is down.
                outcome = await self._client.lookup(transaction=found.transaction)
                body = await self._body(found, outcome)
                problem = await receiver.post(found.flow, _id_of(outcome), body)
            except Exception as error:  # noqa: BLE001 - every failure is retried
                if isinstance(error, DefiniteError) and error.code == ErrorCode.UNKNOWN:
                    _LOGGER.error(  # noqa: TRY400 - no traceback needed
                        "webhook of %s was dropped: the log has purged its transaction",
                        found.transaction,
                    )
                    break
                problem = error.message if isinstance(error, RaytxError) else type(error).__name__
            if problem:
                # Log only the 1st, 2nd, 4th, 8th failure and so on.
                if attempt & (attempt - 1) == 0:
                    _LOGGER.warning(
                        "webhook of %s: attempt %d: %s", found.transaction, attempt, problem
                    )
                await asyncio.sleep(RETRY.delay_ms(attempt, found.transaction) / 1_000)
        del self._waiting[found.transaction]

    async def _body(self, found: TransactionSummary, outcome: Outcome) -> bytes:
        app = self._client.deployment.app
        stored = None
        styles = self._client.deployment.record.json_styles
        if needs_log(app, found.flow, outcome, styles):
            stored = await asyncio.to_thread(self._stored, found.transaction)
        event = Event(
            type="transaction.committed" if outcome.committed else "transaction.aborted",
            timestamp=iso(found.decided_ms),
            saga=found.flow,
            data=as_document(outcome, found.key, app, found.flow, stored, styles=styles),
        )
        return encode(event)

    def _stored(self, transaction: str) -> StoredTransaction | None:
        with open_log(self._place) as log:
            return log.stored(transaction)


class _Receiver:
    """One URL, which several flows may share."""

    def __init__(self, url: str, signers: Mapping[str, Signer]) -> None:
        self.connections = Connections(url, ANSWER_S_MAX, None)
        self._signers = signers
        self._slots = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(SENDING_MAX))
        # The time, on the event loop's clock, until which requests to this URL are paused. After a
        # 410 response, the pause never ends.
        self._paused_until_s = -math.inf

    async def post(self, flow: str, identity: str, body: bytes) -> str:
        """Send a webhook once; return the problem, or "" if the receiver accepted the webhook."""
        now_s = asyncio.get_running_loop().time
        async with self._slots[flow]:
            # Loop, because the response to another request may extend the pause meanwhile.
            while (pause_s := self._paused_until_s - now_s()) > 0:  # noqa: ASYNC110
                await asyncio.sleep(pause_s)
            signer = self._signers.get(flow) or self._signers[ALL_FLOWS]
            headers = signer.headers(identity, int(time.time()), body)
            headers["Content-Type"] = "application/json"
            async with asyncio.timeout(ANSWER_S_MAX):
                answer = await self.connections.send(headers, body)
        if HTTPStatus.OK <= answer.status < HTTPStatus.MULTIPLE_CHOICES:
            return ""
        if answer.status in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE):
            until_s = now_s() + answer.retry_after_ms / 1_000
            self._paused_until_s = max(self._paused_until_s, until_s)
        elif answer.status == HTTPStatus.GONE and self._paused_until_s < math.inf:
            self._paused_until_s = math.inf
            _LOGGER.error(
                "the webhook URL of %s at %s answered 410 Gone and is disabled. Its outcomes are "
                "kept: correct or remove the URL, and restart the server",
                flow,
                self.connections.origin,
            )
        return f"status {answer.status}"


def _signers(
    app: App, urls: Mapping[str, str], secret: str | Mapping[str, str]
) -> dict[str, Signer]:
    secrets = {ALL_FLOWS: secret} if isinstance(secret, str) else secret
    for flow in secrets.keys() - {ALL_FLOWS}:
        app.flow_named(flow)
    if ALL_FLOWS not in secrets and (unsigned := urls.keys() - secrets.keys()):
        raise config_error(
            f"the webhook of {min(unsigned)} has no secret. Give it its own, or give one for all "
            "flows"
        )
    return {flow: Signer(secret) for flow, secret in secrets.items()}


def _catch_up(
    log: LogReader, flow: str, after: int, head: int, room: int
) -> tuple[list[TransactionSummary], int]:
    """Return a flow's decisions between two log positions, and the last position read."""
    found: list[TransactionSummary] = []
    for count, record in enumerate(log.records_after(after)):
        if record.sequence > head:
            break
        if len(found) == room or count == READ_MAX:
            return found, record.sequence - 1
        if (one := _decided(log, record)) is not None and one.flow == flow:
            found.append(one)
    return found, head


def _decided(log: LogReader, stored: StoredRecord) -> TransactionSummary | None:
    return log.lookup(stored.record.transaction) if isinstance(stored.record, Decided) else None


def _id_of(outcome: Outcome) -> str:
    """The `webhook-id`, by which receivers drop duplicates.

    If a failover loses a decision, the transaction may get a second outcome. The receiver must not
    drop that outcome as a duplicate.
    """
    if outcome.committed:
        return outcome.transaction
    reason = hashlib.blake2b(outcome.code.encode(), digest_size=4).hexdigest()
    return f"{outcome.transaction}-aborted-{reason}"
