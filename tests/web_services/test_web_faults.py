"""One test for each rule that protects a flow from a faulty network, replica or database."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import psycopg
import pytest

from command_terms import changed
from databases.banks import ONCE, sql, transfer
from polling import WAIT_S, until
from raytx import Abort, RetryPolicy, StepError
from raytx.actors.runtime.databases.lanes.lane import DatabaseLane, Shared
from raytx.actors.runtime.databases.postgres.connection import DatabaseConnection
from raytx.actors.runtime.databases.protocol import jobs
from raytx.orchestrator.core.flows.driver import FlowDriver
from raytx.values.codec import encode_plain
from raytx.wire.messages import Command, Kind
from web_services.web_banks import BAD_GATEWAY, SECRET, Site, lose_response

TAKE = {"amount": -1}
WAITING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
OWN_SESSIONS = "FROM pg_stat_activity WHERE usename = 'finisher' AND datname = current_database()"


async def enter(tx):
    return await tx.step("east.call", "enter")


@pytest.fixture(autouse=True)
def _scripts(rig):
    rig.east.scripts["enter"] = lambda web: web.post("/entries", json={"account": 0}).json()


def entries(rig):
    return [
        str({"entry": {"id": n}}) for n in sql(rig.urls[0], "SELECT array(SELECT id FROM entries)")
    ]


def outcome_of(delivered):
    return json.loads(delivered[2])["outcome"]


def test_a_lost_response_makes_the_flow_run_again_under_another_name(rig):
    def careless(web):
        with suppress(Exception):
            return web.post("/entries", json={"account": 0}).json()

    rig.site.faults.append(lose_response)
    assert [rig.call(careless).value] == entries(rig) == ["{'entry': {'id': 2}}"]
    assert len(rig.site.names) == 2
    assert len(set(rig.site.names)) == 2
    assert rig.prepared() == [0, 0]


def test_a_flow_that_survives_a_lost_response_does_not_commit_its_write(rig):
    async def tolerant(tx):
        with suppress(StepError):
            await tx.step("east.add", (0, -1), prepare_retry=ONCE)
        await tx.step("west.add", (0, 1))

    rig.site.faults += [lose_response]
    assert rig.run(tolerant).committed
    until(rig.prepared, [0, 0])
    assert rig.balances() == [100, 101]


def test_an_old_replica_runs_nothing(rig):
    rig.site.faults += [lambda deliver: deliver(rig.site.plain)] * 2
    assert rig.run(transfer, 1).committed
    assert rig.site.requests.count("POST /accounts/0") == 1
    assert rig.balances() == [99, 101]


def test_a_changed_envelope_runs_nothing(rig):
    def change(deliver):
        body = json.dumps(rig.site.envelopes[0], separators=(",", ":")).encode()
        return deliver(content=body.replace(b"/accounts/0", b"/accounts/1"))

    rig.site.faults.append(change)
    assert rig.run(transfer, 1).committed
    assert rig.site.requests == ["POST /accounts/0"]


def test_a_late_copy_runs_nothing(rig):
    late = []
    rig.site.faults.append(lambda deliver: late.append(deliver) or BAD_GATEWAY)
    assert rig.run(transfer, 1).committed
    assert outcome_of(late[0]()) == "unclaimed"
    assert len(rig.site.requests) == 1
    assert rig.prepared() == [0, 0]


@pytest.fixture
def overlapping_copy(rig):
    """Double the first envelope. The function lets the copy go on, and returns its outcome."""
    has_begun = threading.Event()
    may_go_on = threading.Event()
    copies = []

    @rig.site.plain.before_request
    def hold_copy():
        if not has_begun.is_set():
            has_begun.set()
            may_go_on.wait(WAIT_S)

    def double(deliver):
        copies.append(pool.submit(deliver))
        has_begun.wait(WAIT_S)
        return deliver()

    rig.site.faults.append(double)
    with ThreadPoolExecutor() as pool:
        yield lambda: may_go_on.set() or outcome_of(copies[0].result())
        may_go_on.set()


def test_an_overlapping_copy_cannot_follow_the_commit(rig, overlapping_copy):
    assert [rig.run(enter).value] == entries(rig)
    assert overlapping_copy() == "conflict"
    assert rig.prepared() == [0, 0]


def test_a_copy_that_the_rollback_has_overtaken_is_swept(rig, overlapping_copy):
    async def aborted(tx):
        await enter(tx)
        raise Abort("NO")

    assert rig.run(aborted).code == "NO"
    assert overlapping_copy() == "prepared"
    until(rig.prepared, [0, 0])
    assert entries(rig) == []


def test_a_copy_of_an_undone_write_does_not_commit_with_its_flow(rig, overlapping_copy):
    async def hesitant(tx):
        with suppress(Abort):
            async with tx.attempt():
                await enter(tx)
                raise Abort("NO")
        await tx.step("west.call", "release")

    rig.west.scripts["release"] = lambda _: overlapping_copy()
    rig.east.lock_timeout_ms = 30
    assert rig.run(hesitant).committed
    assert overlapping_copy() == "prepared"
    assert entries(rig) == []
    assert rig.prepared() == [0, 0]


def test_a_copy_cannot_take_the_place_of_a_write_that_was_lost(rig, ops, overlapping_copy):
    async def order(tx):
        entry = await enter(tx)
        await tx.step("west.call", "replace")
        return entry

    def replace_once(_web):
        rig.west.scripts["replace"] = str
        ops.roll_back_by_hand(rig.urls[0])
        assert overlapping_copy() == "prepared"

    rig.west.scripts["replace"] = replace_once
    assert [rig.run(order).value] == entries(rig)


def test_a_successor_leaves_the_vote_of_its_predecessor_alone(rig):
    shared = Shared(rig.east, "store", rig.east.bound)
    vote = jobs.ExecutionId("a" * 32, 1)
    request = encode_plain([0, -1])
    step = Command(
        vote.transaction,
        "s",
        Kind.PREPARE,
        attempt=1,
        epoch=1,
        operation="add",
        request=request,
        execution=1,
    )
    rig.east.lock_timeout_ms = 30
    results = []
    for ticket in (1, 2):
        with closing(DatabaseLane(shared)) as lane:
            lane.do(jobs.Survey())
            lane.do(jobs.Begin(ticket, "order"))
            results.append(lane.do(jobs.Run(changed(step, order="order"))))
            if ticket == 1:
                assert lane.do(jobs.Seal(jobs.Receipt("order", *vote, 1, b"steps"), None)) is None
            lane.do(jobs.Finish(vote.transaction))
    assert (results[1].cause, rig.prepared()) == (jobs.FailureCause.CONFLICT, [1, 0])
    sql(rig.urls[0], f"ROLLBACK PREPARED '{rig.site.names[0]}'")


def test_a_commit_that_the_database_has_lost_is_parked(rig, ops, monkeypatch):
    def lose_and_commit(*given):
        ops.roll_back_by_hand(rig.urls[0])
        commit(*given)

    commit = FlowDriver._commit
    monkeypatch.setattr(FlowDriver, "_commit", lose_and_commit)
    assert rig.submit(transfer, 1, key="order").outcome(WAIT_S).committed
    assert "neither the prepared transaction nor its receipt" in ops.await_parking().message


def test_a_write_that_is_older_than_its_seal_proves_nothing(rig, ops, monkeypatch):
    """A restore to a moment before the seal may bring back an undone write with the same name."""

    def lose_seal_and_commit(*given):
        sql(rig.urls[0], "DELETE FROM raytx_receipts WHERE execution = 0")
        commit(*given)

    commit = FlowDriver._commit
    monkeypatch.setattr(FlowDriver, "_commit", lose_seal_and_commit)
    assert rig.submit(transfer, 1, key="order").outcome(WAIT_S).committed
    until(rig.prepared, [0, 0])
    assert ops.violations()
    assert "that the flow had undone" in ops.await_parking().message


def test_a_write_stays_prepared_beyond_the_time_limit_of_its_request(rig):
    async def slow(tx):
        await tx.step("east.add", (0, -1))
        await tx.step("west.call", "wait")

    is_old = "SELECT bool_or(now() - prepared > '0.6 s') FROM pg_prepared_xacts"
    rig.east.lock_timeout_ms = 100
    rig.east.statement_timeout_ms = 500
    rig.west.scripts["wait"] = lambda _: until(lambda: sql(rig.urls[0], is_old))
    assert rig.run(slow).committed
    assert rig.balances() == [99, 100]


def test_a_flow_outlasts_the_loss_of_its_own_connections(rig):
    def cut(deliver):
        answer = deliver()
        sql(rig.urls[0], f"SELECT pg_terminate_backend(pid, 5000) {OWN_SESSIONS}")
        return answer

    rig.site.faults.append(cut)
    assert [rig.run(enter).value] == entries(rig)
    assert rig.prepared() == [0, 0]


def test_a_commit_needs_neither_the_app_nor_the_connections_of_the_seal(rig, monkeypatch):
    def cut_and_commit(*given):
        site.close()
        sql(rig.urls[0], f"SELECT pg_terminate_backend(pid, 5000) {OWN_SESSIONS}")
        commit(*given)

    site = rig.enter_context(Site(rig.urls[0]))
    commit = FlowDriver._commit
    rig.east.base_url = site.url
    monkeypatch.setattr(FlowDriver, "_commit", cut_and_commit)
    assert rig.run(transfer, 1).committed
    assert rig.balances() == [99, 101]
    assert rig.prepared() == [0, 0]


def test_a_request_that_raytx_may_not_cancel_is_left_to_finish(rig, monkeypatch):
    def note(*given, **options):
        interrupt(*given, **options)
        has_tried.set()

    has_tried = threading.Event()
    interrupt = DatabaseConnection.interrupt
    monkeypatch.setattr(DatabaseConnection, "interrupt", note)
    rig.east.lock_timeout_ms = 200_000
    rig.east.statement_timeout_ms = 300_000
    with psycopg.connect(rig.urls[0]) as other:
        other.execute("UPDATE accounts SET balance = 50 WHERE id = 0")
        handle = rig.submit(transfer, 1, key="order")
        until(lambda: sql(rig.urls[0], WAITING))
        assert rig.client.cancel(key="order").outcome(WAIT_S).code == "E_CANCELLED"
        assert has_tried.wait(WAIT_S)
        assert sql(rig.urls[0], WAITING) == 1
    handle.applied().answer(WAIT_S)
    assert rig.run(transfer, 2).committed
    assert rig.balances() == [48, 102]
    assert rig.prepared() == [0, 0]


def test_a_write_outside_the_lent_connection_is_not_retried(rig):
    update = "UPDATE accounts SET balance = balance - 1 WHERE id = 0"
    rig.site.plain.post("/own")(lambda: str(sql(rig.urls[0], update)))
    assert rig.call(lambda web: web.post("/own")).code == "E_SERVICE_DEFINITION"
    assert rig.balances() == [99, 100]


def test_a_reply_that_the_database_contradicts_is_not_believed(rig):
    def pretend(_deliver):
        claim = [("Raytx-Claim", str(rig.site.envelopes[0]["claim"]))]
        return "200 OK", claim, b'{"outcome": "prepared", "responses": [{"status": 200}]}'

    rig.site.faults.append(pretend)
    assert rig.call(lambda web: web.post("/accounts/0", json=TAKE)).committed
    assert rig.balances() == [99, 100]


def test_each_mistake_in_the_set_up_is_named_after_the_last_attempt(rig):
    def message():
        rig.stop()
        retry = RetryPolicy(attempts_max=2, attempt_timeout_ms=WAIT_S * 1_000)
        return rig.call(lambda web: web.post("/accounts/0", json=TAKE), prepare_retry=retry).message

    rig.east.secret = SECRET.replace("c2Vj", "b3Ro")
    assert "the same secret" in message()
    rig.east.base_url = rig.sites[1].url
    rig.east.secret = SECRET
    assert "the same database" in message()
    with Site(rig.urls[0]) as gone:
        rig.east.base_url = gone.url
        gone.faults += [lambda deliver: deliver(gone.plain)] * 2
        assert "raytx_web.Join" in message()
        gone.faults += [lambda _: BAD_GATEWAY] * 2
        assert "answered 502" in message()
    assert "cannot connect" in message()
    assert rig.balances() == [100, 100]
