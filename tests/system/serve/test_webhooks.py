"""Outcomes reach the configured URL, even across receiver failures and restarts."""

# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

import asyncio
import json
from typing import override

import msgspec
import pytest

from polling import WAIT_S, async_until
from raytx.actors.shop import app as shop
from raytx.client.handle import Outcome, OutcomeKind
from raytx.definitions.definition import encode_plain
from raytx.errors import DefiniteError, ErrorCode
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.retry import RetryPolicy
from raytx.rpc.http_connections import Signer
from raytx.serve import webhooks as module
from raytx.serve.app import create_app
from raytx.serve.webhooks import Webhooks
from raytx.storage.data_directory import DataDirectory
from raytx.storage.sqlite.tables import SqliteLogTables
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.messages import StepResult
from raytx.wire.records import Decided, Decision
from system.serve.webhook_receiver import (
    SECRET,
    receiver,  # noqa: F401 - a fixture
)
from unit.console.site import BEGAN_MS, begun, transaction_id
from unit.serve import till
from unit.serve.api import FakeClient


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(module, "POLL_S", 0.005)
    monkeypatch.setattr(module, "STANDBY_S", 0.005)
    monkeypatch.setattr(module, "RETRY", RetryPolicy(backoff_ms=1, backoff_ms_max=5))


class Log:
    """A log in which the test decides transactions."""

    def __init__(self, path):
        self.directory = DataDirectory(path)
        self.directory.prepare()
        self.directory.create_stores(shop.by_service)
        self._store = LogStore(
            SqliteLogTables(self.directory.log_path, "run"), "run", 7 * 24 * 3_600_000
        )
        self._store.take(
            TakeRequest(
                schema=1, shard=0, incarnation="first", partitions=[7], pid=1, deployment_run="run"
            ),
            BEGAN_MS,
        )
        self._appends = 0

    def decide(self, *numbers, saga="open_books"):
        self._appends += 1
        records = [
            record
            for number in numbers
            for record in (
                begun(number, saga),
                Decided(transaction_id(number), Decision.COMMIT, BEGAN_MS + 1_000),
            )
        ]
        envelopes = [EpochRecord(1, record) for record in records]
        self._store.append(
            [
                AppendRequest(
                    schema=1,
                    shard=0,
                    incarnation="first",
                    sequence=self._appends,
                    records=envelopes,
                )
            ],
            BEGAN_MS,
        )

    def close(self):
        self._store.close()


@pytest.fixture
def log(tmp_path):
    found = Log(tmp_path / "data")
    yield found
    found.close()


class Client(FakeClient):
    """Reports every transaction as committed, unless `outcomes` has another outcome or None."""

    def __init__(self, directory):
        super().__init__(directory)
        self.outcomes = {}

    @override
    def lookup(self, *, transaction):
        self.answer = self.outcomes.get(
            transaction, Outcome(transaction, "", OutcomeKind.COMMITTED)
        )
        return super().lookup(transaction=transaction)


def sender(log, urls):
    return Webhooks(Client(log.directory), urls, SECRET)


async def nothing_waits(log):
    async with asyncio.timeout(WAIT_S):
        while json.loads((log.directory.path / "webhooks.json").read_text())["waiting"]:
            await asyncio.sleep(0.002)


async def test_only_outcomes_decided_after_the_first_start_are_sent(log, receiver):
    log.decide(0)
    async with sender(log, {"*": receiver.url}):
        await async_until((log.directory.path / "webhooks.json").exists)
        log.decide(1, 2)
        await receiver.wait_for(2)
    assert sorted(receiver.transactions()) == [transaction_id(1), transaction_id(2)]
    _, headers, body = min(receiver.got, key=lambda one: one[2])
    event = json.loads(body)
    assert event["type"] == "transaction.committed"
    assert event["saga"] == "open_books"
    assert event["timestamp"] == "2025-11-22T18:40:01.000Z"
    assert event["data"]["status"] == "COMMITTED"
    assert event["data"]["key"] == "tok_key_1"
    signed = Signer(SECRET).headers(
        event["data"]["transaction"], int(headers["webhook-timestamp"]), body
    )
    assert signed.items() <= headers.items()


async def test_an_outcome_is_resent_until_it_is_accepted(log, receiver, caplog):
    receiver.statuses = [500, 302, 404]
    async with sender(log, {"*": receiver.url}) as webhooks:
        await async_until(lambda: webhooks._log)
        log.decide(1)
        await receiver.wait_for(4)
        await asyncio.sleep(0.05)
    # A redirect is not followed, and nothing is sent after the 2xx
    assert [path for path, _, _ in receiver.got] == ["/outcomes"] * 4
    assert len({headers["webhook-id"] for _, headers, _ in receiver.got}) == 1
    assert "attempt 1: status 500" in caplog.text


async def test_a_restart_loses_no_outcome(log, receiver):
    receiver.statuses = [500] * 10_000
    async with sender(log, {"*": receiver.url}) as webhooks:
        await async_until(lambda: webhooks._log)
        log.decide(1)
        await receiver.wait_for(3)
    log.decide(2)
    receiver.got.clear()
    receiver.statuses.clear()
    async with sender(log, {"*": receiver.url}):
        await receiver.wait_for(2)
        await nothing_waits(log)
    assert sorted(receiver.transactions()) == [transaction_id(1), transaction_id(2)]


async def test_a_backlog_is_read_in_parts(log, receiver, monkeypatch):
    monkeypatch.setattr(module, "WAITING_MAX", 3)
    async with sender(log, {"*": receiver.url}) as webhooks:
        await async_until(lambda: webhooks._log)
        log.decide(*range(1, 21))
        await receiver.wait_for(20)
        await nothing_waits(log)
    assert sorted(receiver.transactions()) == [transaction_id(number) for number in range(1, 21)]


async def test_webhooks_are_sent_during_the_applications_lifespan(log, receiver):
    api = create_app(Client(log.directory), webhooks={"*": receiver.url}, webhook_secret=SECRET)
    async with api.router.lifespan_context(api):
        await async_until(log.directory.webhooks_path.exists)
        log.decide(1)
        await receiver.wait_for(1)
    assert receiver.transactions() == [transaction_id(1)]


async def test_each_saga_may_have_its_own_url(log, receiver):
    urls = {"open_books": f"{receiver.url}/books"}
    async with sender(log, urls) as webhooks:
        await async_until(lambda: webhooks._log)
        log.decide(1, saga="place_order")
        log.decide(2)
        await receiver.wait_for(1)
        await asyncio.sleep(0.05)
    assert [path for path, _, _ in receiver.got] == ["/outcomes/books"]
    assert receiver.transactions() == [transaction_id(2)]


async def test_each_saga_may_have_its_own_secret(log, receiver):
    secrets = {"*": SECRET, "open_books": "whsec_" + "A" * 32}
    async with Webhooks(Client(log.directory), {"*": receiver.url}, secrets) as webhooks:
        await async_until(lambda: webhooks._log)
        log.decide(1, saga="place_order")
        log.decide(2)
        await receiver.wait_for(2)
    for _, headers, body in receiver.got:
        signer = Signer(secrets.get(json.loads(body)["saga"], SECRET))
        signed = signer.headers(headers["webhook-id"], int(headers["webhook-timestamp"]), body)
        assert signed.items() <= headers.items()


async def test_only_one_process_sends_webhooks_until_another_takes_over(log, receiver):
    async with sender(log, {"*": receiver.url}) as second:
        await async_until(lambda: second._log)
        async with sender(log, {"*": receiver.url}) as first:
            log.decide(1)
            await receiver.wait_for(1)
            await asyncio.sleep(0.05)
            assert len(receiver.got) == 1
            assert not first._log


async def test_outcomes_purged_from_the_log_are_skipped(log, receiver):
    state = module.WebhookState(1, "", 0, [transaction_id(9)])
    async with sender(log, {"*": receiver.url}) as webhooks:
        await async_until(lambda: webhooks._log)
        uuid = webhooks._log
    path = log.directory.path / "webhooks.json"
    path.write_bytes(msgspec.json.encode(msgspec.structs.replace(state, log=uuid)))
    async with sender(log, {"*": receiver.url}):
        log.decide(1)
        await receiver.wait_for(1)
        await nothing_waits(log)
    assert receiver.transactions() == [transaction_id(1)]


@pytest.mark.parametrize(
    ("urls", "secret", "code"),
    [
        ({"*": "ftp://shop.example"}, SECRET, ErrorCode.CONFIG),
        ({"*": "shop.example/outcomes"}, SECRET, ErrorCode.CONFIG),
        ({"*": "https://ann:pass/word@shop.example"}, SECRET, ErrorCode.CONFIG),
        ({"*": "https://["}, SECRET, ErrorCode.CONFIG),
        ({"*": "https://shop.example"}, "", ErrorCode.CONFIG),
        ({"nothing": "https://shop.example"}, SECRET, ErrorCode.UNKNOWN_SAGA),
    ],
)
def test_an_unusable_webhook_setting_is_refused(directory, urls, secret, code):
    with pytest.raises(DefiniteError) as refused:
        Webhooks(FakeClient(directory), urls, secret)
    assert refused.value.code == code


def note(log):
    return log.directory.read_note("webhooks.json") or {}


def waiting_after(log, decisions):
    """The outcomes recorded as undelivered after a given number of decisions have been read."""
    found = note(log)
    return found["waiting"] if found["sequence"] == 2 * decisions else None


def ids(*numbers):
    return [transaction_id(number) for number in numbers]


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_receiver_that_hangs_delays_no_other_saga(log, receiver, monkeypatch, restarts):
    for name, limit in (("WAITING_MAX", 4), ("SENDING_MAX", 2), ("READ_MAX", 7)):
        monkeypatch.setattr(module, name, limit)
    urls = {"open_books": f"{receiver.url}/slow", "*": receiver.url}
    async with sender(log, urls):
        await async_until(lambda: note(log))
        for first in (1, 11):
            log.decide(*range(first, first + 9))
            log.decide(first + 9, saga="place_order")
        await receiver.wait_for(2)
        await async_until(lambda: waiting_after(log, 20) == ids(1, 2, 3, 4))
        assert sorted(receiver.transactions()) == ids(10, 20)
        if not restarts:
            receiver.released.set()
            await async_until(lambda: not note(log)["waiting"] and not note(log)["behind"])
    async with sender(log, {"*": receiver.url}):
        await receiver.wait_for(20)
        await async_until(lambda: not note(log)["waiting"] and not note(log)["behind"])
    assert sorted(receiver.transactions()) == ids(*range(1, 21))


async def test_outcomes_that_wait_for_a_service_do_not_delay_other_outcomes(
    log, receiver, monkeypatch
):
    monkeypatch.setattr(module, "WAITING_MAX", 4)
    monkeypatch.setattr(module, "SENDING_MAX", 1)
    client = Client(log.directory)
    client.outcomes = dict.fromkeys(ids(1, 2, *range(4, 10)))
    async with Webhooks(client, {"*": receiver.url}, SECRET):
        await async_until(lambda: note(log))
        log.decide(*range(1, 10))
        log.decide(10, saga="place_order")
        await receiver.wait_for(2)
    assert sorted(receiver.transactions()) == ids(3, 10)


@pytest.mark.parametrize("status", [429, 503])
async def test_retry_after_pauses_all_requests_to_the_url(log, receiver, monkeypatch, status):
    receiver.statuses = [status]
    receiver.headers = {"Retry-After": "300"}
    pauses_s = []
    sleep = asyncio.sleep

    async def watched(pause_s):
        if pause_s > 1:
            pauses_s.append(pause_s)
        await sleep(pause_s)

    monkeypatch.setattr(asyncio, "sleep", watched)
    async with sender(log, {"*": receiver.url}):
        await async_until(lambda: note(log))
        log.decide(1)
        await async_until(lambda: pauses_s)
        log.decide(2)
        await async_until(lambda: len(pauses_s) == 2)
    assert receiver.transactions() == ids(1)
    assert all(270 < pause_s <= 300 for pause_s in pauses_s)


async def test_a_410_response_disables_a_url_and_keeps_its_outcomes(log, receiver, caplog):
    receiver.statuses = [410]
    gone = receiver.url.replace("//", "//ann:hunter2@")
    async with sender(log, {"open_books": gone, "*": receiver.url}):
        await async_until(lambda: note(log))
        log.decide(1)
        await async_until(lambda: "answered 410 Gone and is disabled" in caplog.text)
        log.decide(2)
        log.decide(3, saga="place_order")
        await receiver.wait_for(2)
        await async_until(lambda: waiting_after(log, 3) == ids(1, 2))
    assert receiver.transactions() == ids(1, 3)
    logins = [headers.get("Authorization") for _, headers, _ in receiver.got]
    assert logins == ["Basic YW5uOmh1bnRlcjI=", None]
    assert "hunter2" not in caplog.text
    async with sender(log, {"*": receiver.url}):
        await receiver.wait_for(4)
    assert sorted(receiver.transactions()[2:]) == ids(1, 2)


async def test_different_outcomes_get_different_webhook_ids(log, receiver):
    client = Client(log.directory)
    transaction = transaction_id(1)
    receiver.statuses = [500] * 10_000
    async with Webhooks(client, {"*": receiver.url}, SECRET):
        await async_until(lambda: note(log))
        log.decide(1)
        await receiver.wait_for(2)
        for code in ("E_TIMEOUT", "sold out. ü"):
            client.outcomes[transaction] = Outcome(
                transaction, key="", status=OutcomeKind.ABORTED, code=code
            )
            await receiver.wait_for(len(receiver.got) + 3)
    sent = {(json.loads(body)["data"]["code"], one["webhook-id"]) for _, one, body in receiver.got}
    assert len(sent) == len({identity for _, identity in sent}) == 3
    assert ("", transaction) in sent


async def test_results_have_the_json_form_of_their_model(log, receiver):
    client = Client(log.directory)
    client.deployment.app = till.APP
    results = (StepResult("step", encode_plain(till.Paid(amount="19.90"))),)
    client.outcomes[transaction_id(1)] = Outcome(
        transaction_id(1), "", OutcomeKind.COMMITTED, encoded=results
    )
    async with Webhooks(client, {"*": receiver.url}, SECRET):
        await async_until((log.directory.path / "webhooks.json").exists)
        log.decide(1, saga="pay")
        await receiver.wait_for(1)
    sent = json.loads(receiver.got[0][2])["data"]["results"]
    assert sent == {"step": {"paidAmount": "19.90", "lasts": 60.0}}


async def test_connections_are_closed_at_the_end(log, receiver):
    webhooks = sender(log, {"*": receiver.url})
    async with webhooks:
        await async_until(lambda: note(log))
        log.decide(1)
        await async_until(lambda: waiting_after(log, 1) == [])
    (transport,) = receiver.transports
    await async_until(transport.is_closing)


@pytest.mark.parametrize(
    ("names", "sagas"),
    [([], 0), (["open_books"], 1), (["*", "open_books"], len({one.name for one in shop.flows}))],
)
def test_the_app_counts_the_sockets_of_every_saga_with_a_url(client, names, sagas):
    app = create_app(
        client,
        webhooks=dict.fromkeys(names, "http://127.0.0.1:1/"),
        webhook_secret="whsec_" + "A" * 32,
    )
    assert app.state.webhook_sockets == sagas * module.SENDING_MAX
