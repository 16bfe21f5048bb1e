"""A rollback that has its prepare's result is not repeated under a key that may be forgotten."""

import json
import re
import shlex
import shutil
import time
from collections import Counter
from datetime import timedelta
from functools import partial
from itertools import product

import pytest
from msgspec.structs import replace
from pydantic import BaseModel
from typer.testing import CliRunner

from integration.confirmations import confirm_everything
from integration.set_ups import SET_UPS, deployed
from manual import block_with
from polling import WAIT_S, until
from raytx import (
    Abort,
    App,
    Call,
    DefiniteError,
    Event,
    Flow,
    NotSent,
    Operator,
    Service,
    Settings,
    StepError,
    TransactionQuery,
    Tx,
    connect,
    repeatable,
)
from raytx.actors.runtime.providers.key_ages import KeyAges
from raytx.admin.audit.auditor import audit
from raytx.cli.main import cli
from raytx.orchestrator.core.flows import sleepers_rollbacks
from raytx.orchestrator.core.flows.driver import FlowDriver
from raytx.orchestrator.transaction_log import store
from raytx.storage.restores import ROLLBACK_NOTES_MS
from samples import sample

pytestmark = pytest.mark.gate_on_postgres

HOUR_MS = 3_600_000
FORGOTTEN = "E_KEY_FORGOTTEN"
RELEASE = "raytx retry --rollbacks-of cards --not-served"


class Provider:
    """Has no idempotency keys. Its calls are named after their kind and step."""

    def reset(self):
        self.calls = Counter()
        self.refusals = 0
        # The calls that get no answer, and those that cannot connect.
        self.unanswered = set()
        self.unreachable = set()

    def serve(self, kind, call):
        name = f"{kind} {call.step}"
        if name in self.unreachable:
            self.refusals += 1
            raise NotSent
        self.calls[name] += 1
        if name in self.unanswered:
            raise TimeoutError


provider = Provider()


class Cards(Service):
    name = "cards"
    keys_kept_ms = 0
    call_ms_max = 1_000
    commit_hold = None
    commit_look = None

    async def prepare_debit(self, call: Call) -> str:
        provider.serve("prepare", call)
        return "d1"

    async def commit_debit(self, call: Call, result: str) -> None:
        provider.serve("commit", call)

    async def rollback_debit(self, call: Call, result: str) -> None:
        provider.serve("rollback", call)

    @repeatable
    def prepare_hold(self, call: Call) -> str:
        provider.serve("prepare", call)
        return "h1"

    def rollback_hold(self, call: Call, result: str) -> None:
        provider.serve("rollback", call)

    async def prepare_look(self, call: Call) -> str:
        provider.serve("prepare", call)
        return "l1"

    async def rollback_look(self, call: Call, result: str | None) -> None:
        provider.serve("rollback", call)

    async def perform_thank(self, call: Call) -> None:
        provider.serve("perform", call)


class Vouchers(Cards):
    name = "vouchers"


class RepeatableCards(Cards):
    @repeatable
    async def commit_debit(self, call: Call, result: str) -> None:
        provider.serve("commit", call)

    rollback_debit = repeatable(Cards.rollback_debit)
    prepare_debit = repeatable(Cards.prepare_debit)
    perform_thank = repeatable(Cards.perform_thank)


class Sale(BaseModel):
    operation: str = "debit"
    step: str = "pay"
    aborts: bool = True
    has_pivot: bool = False


cards = Cards()
vouchers = Vouchers()
shipped = Event("shipped", bool)


@Flow.define(services=[cards])
async def buy(tx: Tx, sale: Sale) -> None:
    prepare = getattr(cards, f"prepare_{sale.operation}")
    await tx.step(prepare, name=sale.step, timeout=timedelta(seconds=3))
    if sale.aborts:
        raise Abort("REGRETTED")
    tx.after_commit(cards.perform_thank)


@Flow.define(services=[cards, vouchers])
async def split(tx: Tx, sale: Sale) -> None:
    await tx.gather(
        tx.step(cards.prepare_debit, name="card"), tx.step(vouchers.prepare_debit, name="voucher")
    )
    raise Abort("REGRETTED")


@Flow.define(services=[cards], events=[shipped])
async def try_then_wait(tx: Tx, sale: Sale) -> None:
    if sale.has_pivot:
        await tx.step(cards.perform_thank)
    try:
        async with tx.attempt():
            await tx.step(cards.prepare_debit, name="first")
            await tx.step(cards.prepare_debit, name=sale.step)
            raise Abort("REGRETTED")  # noqa: TRY301 - this fails the block
    except Abort, StepError:
        if sale.operation == "bug":
            await tx.sleep(timedelta(milliseconds=1))
            raise KeyError from None
        if sale.operation == "fallback":
            await tx.step(cards.prepare_debit, name="other")
        await tx.wait(shipped, timeout=timedelta(days=90))


@Flow.define(services=[cards], events=[shipped])
async def pay_then_wait(tx: Tx, sale: Sale) -> None:
    await tx.step(cards.prepare_debit, name=sale.step)
    await tx.wait(shipped, timeout=timedelta(days=90))


app = App(flows=[buy, split, try_then_wait, pay_then_wait])


class CardShop:
    def __init__(self, data):
        self.data = data
        self.ahead_ms = 0
        self.client = None

    def start(self):
        # A service's inquiries make it repeat a rollback too.
        settings = Settings(in_doubt_after_ms=100)
        self.client = connect(self.data, app=f"{__name__}:app", settings=settings, in_process=True)

    def restart(self, after_hours=0):
        self.client._close_and_log(0)
        self.ahead_ms += after_hours * HOUR_MS
        self.start()

    def back_up(self):
        self.run(f"raytx backup {self.data}-backup")

    def restore(self, after_hours=0):
        self.data = shutil.copytree(f"{self.data}-backup", f"{self.data}-restored", symlinks=True)
        self.restart(after_hours)
        # No call of the lost run is under way any more.
        self.ahead_ms += Cards.call_ms_max

    def run(self, command):
        words = [*shlex.split(command)[1:], "--data", str(self.data)]
        return CliRunner().invoke(cli, words, env={"COLUMNS": "900"}).output

    def release(self, options=""):
        return json.loads(self.run(f"{RELEASE} {options} --yes --json"))["counts"]

    def begin(self, flow=buy, key="o1", **sale):
        self.client.start(flow, Sale(**sale), key=key).answer(WAIT_S)

    def parked(self):
        """Name the handlers whose calls are parked because of their keys."""
        found = self.client.transactions(TransactionQuery(parked=True)).answer()
        steps = (step for one in found for step in one.parked_steps if step.code == FORGOTTEN)
        return sorted(re.search(r"\w+_(debit|hold|thank)", step.message)[0] for step in steps)

    def wait_for_advice(self, key="o1"):
        return until(lambda: "look up step" in (shown := self.run(f"raytx show {key}")) and shown)

    def audit(self):
        found = audit(self.data, app)
        assert found.ok, found
        return found

    def wait_until_ended(self):
        until(lambda: self.client.transactions(TransactionQuery(state="open")).answer(), [])


@pytest.fixture
def shop(tmp_path, monkeypatch):
    provider.reset()
    shop = CardShop(tmp_path / "data")
    real_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() + shop.ahead_ms * 1_000_000)
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    shop.start()
    yield shop
    shop.client._close_and_log(0)


@pytest.mark.parametrize("has_effect", [False, True])
def test_a_refund_is_parked_across_restarts_until_it_is_looked_up(shop, has_effect):
    provider.unanswered = {"rollback pay"}
    shop.begin()
    until(shop.parked, ["rollback_debit"])
    provider.unanswered = set()
    shop.restart()
    assert '"refused"' in shop.run("raytx retry --parked --yes --json")
    status = shop.run("raytx status")
    assert "@raytx.repeatable" in status
    assert RELEASE in status
    assert provider.calls["rollback pay"] == 1

    answer = "has taken effect" if has_effect else "has not"
    shop.run(re.search(f"{answer}: `(.*?)`", shop.run("raytx show o1"))[1])
    shop.wait_until_ended()
    assert provider.calls["rollback pay"] == (1 if has_effect else 2)


def test_a_refund_is_repeated_while_its_key_lasts(shop, monkeypatch):
    monkeypatch.setattr(Cards, "keys_kept_ms", 6 * HOUR_MS)
    shop.restart()
    provider.unanswered = {"rollback pay"}
    shop.client.submit(pay_then_wait, Sale(), key="o1").waiting().answer(WAIT_S)
    # The age of the prepare does not count.
    shop.restart(after_hours=48)
    shop.run("raytx cancel o1")
    until(lambda: provider.calls["rollback pay"])
    shop.restart(after_hours=5)
    calls = provider.calls["rollback pay"]
    until(lambda: provider.calls["rollback pay"] > calls)
    shop.restart(after_hours=1)
    until(shop.parked, ["rollback_debit"])


def test_a_rollback_that_was_never_sent_is_repeated(shop):
    provider.unreachable = {"rollback pay"}
    shop.begin()
    until(lambda: provider.refusals > 2)
    provider.unreachable = set()
    shop.wait_until_ended()
    assert provider.calls["rollback pay"] == 1


def test_a_result_from_a_repeated_prepare_gives_its_rollback_one_call(shop):
    provider.unanswered = {"prepare pay", "rollback pay"}
    shop.begin(operation="hold")
    assert shop.client.lookup(key="o1").outcome(WAIT_S).code == "E_TIMEOUT"
    provider.unanswered = {"rollback pay"}
    until(shop.parked, ["rollback_hold"])
    assert provider.calls["rollback pay"] == 1


def test_a_rollback_without_a_result_is_repeated(shop):
    provider.unanswered = {"prepare pay", "rollback pay"}
    shop.begin(operation="look")
    until(lambda: provider.calls["prepare pay"])
    shop.run("raytx cancel o1")
    until(lambda: provider.calls["rollback pay"] > 2)


@pytest.mark.parametrize(
    "name", ["prepare pay", "rollback pay", *sample([], long=["commit pay", "perform thank"])]
)
def test_deploying_the_decorator_releases_a_parked_step(shop, monkeypatch, name):
    provider.unanswered = {name}
    shop.begin(aborts=name == "rollback pay")
    until(shop.parked)
    provider.unanswered = set()
    monkeypatch.setattr(cards, "_bound", RepeatableCards().bound)
    shop.restart()
    shop.wait_until_ended()
    assert provider.calls[name] == 2


@pytest.mark.parametrize("flow", [buy, try_then_wait])
def test_a_restore_does_not_trust_that_a_refund_was_never_sent(shop, flow):
    provider.unreachable = {"rollback pay"}
    shop.begin(flow)
    until(lambda: provider.refusals > 1)
    shop.run("raytx pause --service cards --reason test")
    if flow is try_then_wait:
        shop.client.lookup(key="o1").waiting().answer(WAIT_S)
    shop.back_up()
    shop.restore()
    provider.unreachable = set()
    if flow is try_then_wait:
        shop.run("raytx reconcile --nothing-lost --yes")
    shop.run("raytx resume --service cards")
    shop.wait_for_advice()
    assert provider.calls["rollback pay"] == 0


def test_a_cancel_after_a_restore_does_not_repeat_the_lost_refund(shop):
    shop.client.submit(pay_then_wait, Sale(), key="o1").waiting().answer(WAIT_S)
    shop.back_up()
    shop.run("raytx cancel o1")
    shop.wait_until_ended()
    shop.restore()
    shop.run("raytx cancel o1")
    until(lambda: shop.parked() or provider.calls["rollback pay"] > 1)
    shop.restart()
    until(shop.parked, ["rollback_debit"])
    assert provider.calls["rollback pay"] == 1


def test_a_cancel_of_a_parked_order_after_a_restore_parks_its_refund(shop):
    provider.unreachable = {"prepare voucher"}
    shop.begin(split)
    until(lambda: provider.calls["prepare card"] and provider.refusals > 1)
    shop.back_up()
    shop.restore()
    until(lambda: "E_FAILOVER" in shop.run("raytx list --parked"))
    shop.run("raytx cancel o1")
    until(lambda: "rollback_debit" in shop.parked() or provider.calls["rollback card"])
    assert provider.calls["rollback card"] == 0


def test_an_upgrade_counts_an_unfinished_refund_as_sent(tmp_path, monkeypatch):
    def without_notes(ages, work, operation):
        is_rollback = work.command.kind.name == "ROLLBACK"
        return clock_of(ages, work, RepeatableCards().bound["debit"] if is_rollback else operation)

    provider.reset()
    shop = CardShop(tmp_path / "data")
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    missing_times = store.missing_times
    clock_of = KeyAges.clock_of
    with monkeypatch.context() as former_release:
        former_release.setattr(
            store,
            "missing_times",
            lambda *a, **k: (one for one in missing_times(*a, **k) if one[0] != ROLLBACK_NOTES_MS),
        )
        former_release.setattr(KeyAges, "clock_of", without_notes)
        provider.unanswered = {"rollback pay"}
        shop.start()
        shop.begin()
        until(lambda: provider.calls["rollback pay"] > 1)
        shop.run("raytx pause --service cards --reason test")
        shop.client._close_and_log(0)
    calls = provider.calls["rollback pay"]
    shop.start()
    try:
        shop.run("raytx resume --service cards")
        until(shop.parked, ["rollback_debit"])
        assert provider.calls["rollback pay"] == calls
    finally:
        shop.client._close_and_log(0)


def test_a_sleepers_refund_from_a_former_release_is_reported(shop, monkeypatch):
    def unmarked(driver, txn, record):
        log_stage(driver, txn, replace(record, has_rollbacks=False))

    log_stage = FlowDriver._log_stage
    with monkeypatch.context() as former_release:
        former_release.setattr(FlowDriver, "_log_stage", unmarked)
        shop.restart()
        provider.unanswered = {"rollback pay"}
        shop.begin(try_then_wait)
        shop.client.lookup(key="o1").waiting().answer(WAIT_S)
    provider.unanswered = set()
    shop.restart(after_hours=2)

    until(lambda: RELEASE in shop.run("raytx status"))
    shop.audit()
    assert shop.release() == {"done": 1}
    until(lambda: provider.calls["rollback first"])
    until(lambda: FORGOTTEN not in shop.run("raytx status"))
    assert provider.calls["rollback pay"] == 2


def test_one_command_releases_the_rollbacks_of_one_service_and_nothing_else(shop, monkeypatch):
    provider.unanswered = {
        *("rollback pay", "rollback card", "rollback voucher"),
        *("prepare lost", "prepare asked", "commit kept", "perform thank"),
    }
    shop.begin(key="o1")
    shop.begin(split, key="o2")
    shop.begin(key="o3", step="lost")
    shop.begin(key="o4", step="kept", aborts=False)
    shop.begin(key="o5", step="asked")
    others = ["commit_debit", "perform_thank", "prepare_debit", "prepare_debit", "rollback_debit"]
    until(shop.parked, [*others, "rollback_debit", "rollback_debit"])
    # This rollback would first repeat its prepare.
    shop.run("raytx cancel o5")
    until(lambda: "undo it at the provider" in shop.run("raytx show o5"))
    provider.unanswered = set()
    before = provider.calls.copy()

    assert shop.release("--dry-run") == {"dry_run": 2}
    assert shop.release("--flow split --dry-run") == {"dry_run": 1}
    assert shop.release("o3 o4 o5") == {"refused": 3}
    confirm_everything(monkeypatch)
    for command in block_with("--rollbacks-of cards --not-served --dry-run").splitlines():
        shop.run(command)
    until(shop.parked, others)
    # A released call stops counting as forgotten just before it is sent.
    until(lambda: provider.calls - before, {"rollback pay": 1, "rollback card": 1})
    assert shop.release() == {}


@pytest.mark.parametrize("flow", [buy, try_then_wait])
def test_the_same_command_does_not_release_a_rollback_twice(shop, flow):
    provider.unanswered = {"rollback pay"}
    shop.begin(flow)
    shop.wait_for_advice()
    assert shop.release() == {"done": 1}
    until(lambda: provider.calls["rollback pay"], 2)
    until(shop.release, {"refused": 1})
    shop.restart()
    assert shop.release() == {"refused": 1}
    assert provider.calls["rollback pay"] == 2
    until(lambda: f"`{RELEASE} --attempt 2 --data " in shop.run("raytx status"))
    assert f"`{RELEASE} --data " not in shop.run("raytx status")
    until(lambda: shop.release("--attempt 2") == {"done": 1})
    until(lambda: provider.calls["rollback pay"], 3)


@pytest.mark.parametrize("earlier", ["prepare", "restore"])
def test_the_command_counts_only_the_statements_about_the_rollback(shop, earlier):
    if earlier == "prepare":
        provider.unanswered = {"prepare pay"}
        shop.begin()
        until(shop.parked, ["prepare_debit"])
    else:
        shop.client.submit(pay_then_wait, Sale(), key="o1").waiting().answer(WAIT_S)
        shop.back_up()
        shop.restore()
    provider.unanswered = {"rollback pay"}
    shop.run("raytx retry o1 --not-served")
    if earlier == "restore":
        shop.run("raytx cancel o1")
    until(shop.parked, ["rollback_debit"])
    calls = provider.calls["rollback pay"]

    assert shop.release() == {"done": 1}
    until(lambda: provider.calls["rollback pay"], calls + 1)
    until(shop.release, {"refused": 1})
    assert provider.calls["rollback pay"] == calls + 1
    until(lambda: shop.release("--attempt 2") == {"done": 1})
    until(lambda: provider.calls["rollback pay"], calls + 2)


def test_the_command_needs_the_statement_and_a_known_service(shop):
    for options in (
        {"rollbacks_of": "cards"},
        {"rollbacks_of": "cards", "served": ["pay"]},
        {"rollbacks_of": "cards", "served": [], "step": "pay"},
        {"rollbacks_of": "cards", "served": [], "looked_up": False},
        {"rollbacks_of": "", "served": []},
        {"rollbacks_of": "crads", "served": []},
    ):
        with pytest.raises(DefiniteError, match="rollbacks_of"):
            Operator(shop.client).retry(TransactionQuery(), who="ann", **options)


@pytest.mark.parametrize("way", ["command", "advice", "restart", "no copy", "decorator"])
def test_the_rollback_of_a_sleeping_flow_is_shown_and_released(shop, monkeypatch, way):
    provider.unanswered = {"rollback pay"}
    shop.begin(try_then_wait)
    shop.client.lookup(key="o1").waiting().answer(WAIT_S)
    shown = shop.wait_for_advice()
    until(lambda: RELEASE in shop.run("raytx status"))
    assert (provider.calls["rollback pay"], provider.calls["rollback first"]) == (1, 0)
    provider.unanswered = set()

    if way == "no copy":
        monkeypatch.setattr(sleepers_rollbacks.SleepersRollbacks, "check", lambda *_: None)
    elif way == "decorator":
        monkeypatch.setattr(cards, "_bound", RepeatableCards().bound)
    if way not in ("command", "advice"):
        shop.restart()
    if way == "advice":
        shop.run(re.search("has not: `(.*?)`", shown)[1])
    elif way != "decorator":
        assert shop.release() == {"done": 1}
    until(lambda: provider.calls["rollback first"])
    until(lambda: FORGOTTEN not in shop.run("raytx status"))
    assert provider.calls["rollback pay"] == 2
    assert shop.client.lookup(key="o1").waiting().answer(WAIT_S)


def test_a_sleepers_rollback_is_parked_once_its_flow_is_decided(shop):
    provider.unanswered = {"rollback pay"}
    shop.begin(try_then_wait)
    shop.client.lookup(key="o1").waiting().answer(WAIT_S)
    shop.wait_for_advice()
    # This is an answer about a restore, and none about the rollback.
    shop.run("raytx retry o1 --not-served")
    shop.client.signal(shipped, True, key="o1").answer(WAIT_S)
    until(shop.parked, ["rollback_debit"])
    until(lambda: shop.run("raytx show o1").count("look up step"), 1)
    shop.run("raytx resolve o1 pay --reason served")
    shop.wait_until_ended()
    assert (provider.calls["rollback pay"], provider.calls["rollback first"]) == (1, 1)


SALES = [{}, {"operation": "fallback"}, {"operation": "fallback", "has_pivot": True}]


@pytest.mark.parametrize(
    ("sale", "restarts"),
    sample([*zip(SALES, [True, False, True], strict=True)], long=[*product(SALES, [False, True])]),
)
def test_a_refund_that_has_taken_effect_is_resolved_before_the_decision(shop, sale, restarts):
    provider.unanswered = {"rollback pay"}
    shop.begin(try_then_wait, **sale)
    if not sale:
        shop.client.lookup(key="o1").waiting().answer(WAIT_S)
    command = re.search("has taken effect: `(.*?)`\n", shop.wait_for_advice())[1]
    provider.unanswered = set()
    if restarts:
        shop.restart()
    assert "counts as rolled back" in shop.run(command)
    shop.audit()

    until(lambda: provider.calls["rollback first"])
    shop.client.lookup(key="o1").waiting().answer(WAIT_S)
    until(lambda: shop.audit().asserted, 0)
    assert FORGOTTEN not in shop.run("raytx status")
    shop.restart()
    shop.client.signal(shipped, True, key="o1").answer(WAIT_S)
    shop.wait_until_ended()
    shop.audit()
    assert "resolved as rolled back" in shop.run("raytx show o1")
    assert (provider.calls["rollback pay"], provider.calls["rollback first"]) == (1, 1)
    assert provider.calls["commit other"] == (1 if sale else 0)


def test_the_rollback_of_a_parked_flow_is_released_without_retrying_the_flow(shop):
    provider.unanswered = {"rollback pay"}
    shop.begin(try_then_wait, operation="bug")
    until(lambda: "E_FLOW_FAILED" in shop.run("raytx list --parked"))
    shop.wait_for_advice()
    provider.unanswered = set()
    assert shop.release() == {"done": 1}
    until(lambda: provider.calls["rollback first"])
    assert provider.calls["rollback pay"] == 2


@pytest.mark.parametrize("set_up", sample(SET_UPS[:2], long=SET_UPS))
def test_only_a_void_is_repeated_without_a_statement(set_up, request, tmp_path):
    books = tmp_path / "books"
    books.mkdir()

    def calls():
        return {file.name: file.stat().st_size for file in books.iterdir()}

    def release(**options):
        query = TransactionQuery()
        found = operator.retry(query, who="ann", served=[], rollbacks_of="gift_cards", **options)
        return [str(one.done) for one in found]

    with deployed("integration.gift_cards_app:app", set_up, request) as client:
        operator = Operator(client)
        for step in "refund", "sleeper", "void":
            client.start("buy", {"books": str(books), "step": step}, key=step).answer(WAIT_S)
        client.lookup(key="sleeper").waiting().answer(WAIT_S)
        for attempt in 1, 2:
            until(partial(release, attempt=attempt, dry_run=True), ["dry_run"] * 2)
            until(calls, {"refund": attempt, "sleeper": attempt, "void": 3})
            assert release(attempt=attempt) == ["done"] * 2
        until(calls, {"refund": 3, "sleeper": 3, "void": 3})
        until(partial(release, dry_run=True), [])
