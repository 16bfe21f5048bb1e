"""No call of unknown effect is repeated under a key that its provider may have forgotten."""

import asyncio
import json
import re
import shlex
import shutil
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import product
from types import SimpleNamespace

import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from integration.confirmations import confirm_everything
from polling import WAIT_S, until
from raytx import (
    Abort,
    App,
    Call,
    Event,
    Flow,
    NotSent,
    NotYet,
    Operator,
    Refused,
    Service,
    Settings,
    State,
    Subflow,
    TransactionQuery,
    Tx,
    connect,
)
from raytx.actors.runtime.providers.key_ages import _RunningClock
from raytx.cli.main import cli
from raytx.storage.engines import place_at
from raytx.wire.messages import Kind
from samples import sample

HOUR_MS = 3_600_000
WALLET_CALL_MS_MAX = 100
FORGOTTEN = "E_KEY_FORGOTTEN"
KINDS = ["prepare", "commit", "perform"]


class Sale(BaseModel):
    # The handler whose first call gets an error, which the provider stores with the key.
    failing: str = ""
    has_effect: bool = True


class StoredError(Exception):
    status_code = 500

    def __init__(self, *, is_replay):
        self.headers = {"Idempotent-Replayed": "true"} if is_replay else {}


class ForgetfulWallet(Service):
    name = "wallet"
    call_ms_max = WALLET_CALL_MS_MAX
    keys_kept_ms = 6 * HOUR_MS

    def reset(self):
        self.answers = {}
        self.effects = []
        self.calls = 0
        self.pending = None
        self.reached = []
        # The kind of call whose connection is refused.
        self.refusing = ""
        self.refusals = 0
        # When raytx has let each kind of call go.
        self.sent_ms = {}

    def serve(self, kind, call, sale):
        if kind == self.refusing:
            self.refusals += 1
            raise NotSent
        self.calls += 1
        self.reached.append(kind)
        now_ms = self.sent_ms.pop(kind, time.time_ns() // 1_000_000)
        at_ms, has_failed = self.answers.get(call.idempotency_key, (0, False))
        is_replay = now_ms - at_ms < 6 * HOUR_MS
        if not is_replay:
            has_failed = sale.failing == kind and not at_ms
            self.answers[call.idempotency_key] = now_ms, has_failed
            if sale.has_effect or not has_failed:
                self.effects.append(kind)
        if has_failed:
            raise StoredError(is_replay=is_replay)

    async def prepare_pay(self, call: Call, sale: Sale) -> None:
        self.serve("prepare", call, sale)

    async def commit_pay(self, call: Call, sale: Sale, result: None) -> None:
        self.serve("commit", call, sale)

    async def rollback_pay(self, call: Call, sale: Sale, result: None) -> None:
        self.serve("rollback", call, sale)

    async def perform_bonus(self, call: Call, sale: Sale) -> NotYet | None:
        self.serve("perform", call, sale)
        return self.pending

    async def ask_top_up(self, sale: Sale) -> None:
        self.serve("prepare", SimpleNamespace(idempotency_key="top-up"), sale)

    def prepare_top_up(self, state: State, sale: Sale, answer: None) -> None:
        pass

    def commit_top_up(self, state: State, sale: Sale, result: None) -> None:
        pass

    def rollback_top_up(self, state: State, sale: Sale, result: None) -> None:
        pass

    async def ask_pay_out(self, sale: Sale) -> None:
        self.serve("perform", SimpleNamespace(idempotency_key="pay-out"), sale)

    def perform_pay_out(self, state: State, sale: Sale, answer: None) -> None:
        pass


class Mail(Service):
    name = "mail"
    call_ms_max = 100

    async def perform_send(self, call: Call, sale: Sale) -> Refused | None:
        return Refused("BOUNCED")


class SlowBank(Service):
    name = "slow_bank"
    commit_pay = None

    def reset(self):
        self.references = []
        self.is_open = False

    async def prepare_pay(self, call: Call, sale: Sale) -> None:
        self.references.append(call.reference)
        if not self.is_open:
            await asyncio.Event().wait()

    async def rollback_pay(self, call: Call, sale: Sale, result: None) -> None: ...


wallet = ForgetfulWallet()
slow_bank = SlowBank()
mail = Mail()
shipped = Event("shipped", bool)


@Flow.define(services=[wallet])
async def buy(tx: Tx, sale: Sale) -> None:
    await tx.step(wallet.prepare_pay, sale)
    if sale.failing == "rollback":
        raise Abort("REGRETTED")
    tx.after_commit(wallet.perform_bonus, sale)


@Flow.define(services=[wallet], events=[shipped])
async def pay_on_delivery(tx: Tx, sale: Sale) -> None:
    await tx.wait(shipped, timeout=timedelta(days=9))
    await tx.step(wallet.prepare_pay, sale)


@Flow.define(services=[wallet], events=[shipped])
async def reward(tx: Tx, sale: Sale) -> None:
    await tx.wait(shipped)
    tx.after_commit(wallet.perform_bonus, sale)


@Flow.define(services=[])
async def buy_later(tx: Tx, sale: Sale) -> None:
    tx.start(buy, sale, key=f"buy/{tx.transaction}", at=tx.now + timedelta(days=4))


buying = Subflow(do=buy, undo=None)


@Flow.define(services=[buying])
async def renew(tx: Tx, sale: Sale) -> None:
    await tx.sleep(timedelta(milliseconds=1))
    await tx.step(buying.prepare, sale)


@Flow.define(services=[wallet])
async def transfer(tx: Tx, sale: Sale) -> None:
    await tx.step(wallet.prepare_top_up, sale)
    tx.after_commit(wallet.perform_pay_out, sale)


@Flow.define(services=[wallet, mail])
async def thank(tx: Tx, sale: Sale) -> None:
    tx.after_commit(wallet.perform_bonus, sale)
    tx.after_commit(mail.perform_send, sale)


@Flow.define(services=[wallet, mail])
async def buy_and_thank(tx: Tx, sale: Sale) -> None:
    await tx.step(wallet.prepare_pay, sale)
    tx.after_commit(mail.perform_send, sale)


@Flow.define(services=[wallet])
async def pay_in_halves(tx: Tx, sale: Sale) -> None:
    await tx.gather(tx.step(wallet.prepare_pay, sale), tx.step(wallet.prepare_pay, sale))


@Flow.define(services=[slow_bank])
async def deposit(tx: Tx, sale: Sale) -> None:
    await tx.step(slow_bank.prepare_pay, sale)


app = App(
    flows=[
        buy,
        buy_later,
        pay_on_delivery,
        reward,
        renew,
        transfer,
        thank,
        pay_in_halves,
        deposit,
        buy_and_thank,
    ]
)


class WalletShop:
    def __init__(self, data):
        self.data = data
        self.ahead_ms = 0
        self.client = None

    def start(self, **more):
        # A service's inquiries make it repeat a commit too.
        settings = Settings(in_doubt_after_ms=100, **more)
        self.client = connect(self.data, app=f"{__name__}:app", settings=settings, in_process=True)

    def pass_hours(self, hours, *, is_down=False):
        if is_down:
            self.client._close_and_log(0)
        self.ahead_ms += int(hours * HOUR_MS)
        if is_down:
            self.start()

    def restore(self, after_hours):
        self.run(f"raytx backup {self.data}-backup")
        self.start_from_backup(after_hours)

    def pause_and_pass_hours(self, hours, *, is_down, is_ready=lambda: True):
        self.run("raytx pause --service wallet --reason test")
        until(lambda: not self.has_running_calls() and is_ready())
        self.pass_hours(hours, is_down=is_down)
        self.run("raytx resume --service wallet")

    def has_running_calls(self):
        before = wallet.refusals + wallet.calls
        time.sleep(0.3)
        return wallet.refusals + wallet.calls > before

    def start_from_backup(self, after_hours):
        self.client._close_and_log(0)
        self.data = shutil.copytree(f"{self.data}-backup", f"{self.data}-restored", symlinks=True)
        self.ahead_ms += after_hours * HOUR_MS
        self.start()
        # No call of the lost run is under way any more.
        self.ahead_ms += WALLET_CALL_MS_MAX

    def run(self, command):
        words = shlex.split(command)[1:]
        data = [] if "--data" in words else ["--data", str(self.data)]
        return CliRunner().invoke(cli, [*words, *data], env={"COLUMNS": "500"}).output

    def parked(self):
        found = self.client.transactions(TransactionQuery(parked=True)).answer()
        return sorted(step.code for one in found for step in one.parked_steps)

    def notes(self, service):
        with closing(place_at(self.data).read_service(service)) as store:
            return store.value(f"SELECT count(*) FROM {store.prefix}calls")

    def fail(self, sale, key="o1", flow=buy):
        self.client.start(flow, sale, key=key).answer(WAIT_S)
        until(lambda: any(has_failed for _, has_failed in list(wallet.answers.values())))
        # A stop must not cut the other call short, which would then be parked too.
        if flow is buy and sale.failing in ("commit", "perform"):
            until(lambda: {"COMMITTED", "DONE"} & self.step_states(key))

    def step_states(self, key):
        return {step["state"] for step in json.loads(self.run(f"raytx show {key} --json"))["steps"]}

    def wait_until_ended(self):
        until(lambda: self.client.transactions(TransactionQuery(state="open")).answer(), [])


@pytest.fixture
def shop(tmp_path, monkeypatch, request):
    wallet.reset()
    if "gate" in request.fixturenames:
        # On a busy machine, a refused call could time out first, and so have an unknown effect.
        patient = {name: replace(one, call_ms_max=60_000) for name, one in wallet.bound.items()}
        monkeypatch.setattr(ForgetfulWallet, "bound", patient)
    shop = WalletShop(tmp_path / "data")
    real_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() + shop.ahead_ms * 1_000_000)
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    check = _RunningClock.check

    def note_time(clock):
        """The test's clock may skip hours while a call is on its way, which no real call takes."""
        now_ms = time.time_ns() // 1_000_000
        check(clock)
        if clock._operation.name != "send":
            wallet.sent_ms[clock._work.command.kind.name.lower()] = now_ms

    monkeypatch.setattr(_RunningClock, "check", note_time)
    shop.start()
    yield shop
    shop.client._close_and_log(0)


@pytest.mark.parametrize(
    ("kind", "is_down", "has_effect"),
    sample(
        [
            ("prepare", False, False),
            ("prepare", True, True),
            ("commit", True, False),
            ("commit", False, True),
            ("perform", False, False),
            ("perform", True, True),
        ],
        long=[*product(KINDS, [False, True], [False, True])],
    ),
)
def test_the_advice_for_a_forgotten_key_leaves_one_effect(shop, kind, is_down, has_effect):
    shop.fail(Sale(failing=kind, has_effect=has_effect))
    shop.pass_hours(7, is_down=is_down)
    until(shop.parked, [FORGOTTEN])
    # Neither a restart nor a retry of all parked work says that the provider has been asked.
    shop.pass_hours(0, is_down=True)
    until(shop.parked, [FORGOTTEN])
    assert FORGOTTEN in shop.run("raytx retry --parked --yes --json")
    assert wallet.effects.count(kind) == has_effect

    shown = shop.run("raytx show o1")
    key = re.search(r"its call\.reference is (\S+),", shown)[1]
    assert f"{key}-{kind}" in wallet.answers
    answer = "has taken effect" if has_effect else "has not"
    shop.run(re.search(f"{answer}: `(.*?)`", shown)[1])
    shop.wait_until_ended()
    is_undone = kind == "prepare" and has_effect
    expected = {"prepare", "rollback"} if is_undone else {"prepare", "commit", "perform"}
    assert set(wallet.effects) == expected
    assert wallet.effects.count(kind) == 1


@pytest.mark.parametrize("kind", sample(["prepare"], long=KINDS))
def test_a_call_is_retried_while_its_key_lasts_and_an_early_retry_adds_no_time(shop, kind):
    shop.fail(Sale(failing=kind))
    shop.pass_hours(5.5, is_down=True)
    calls = wallet.calls
    until(lambda: wallet.calls > calls + 1)
    Operator(shop.client).retry(["o1"], who="ann")
    shop.pass_hours(0.6)
    until(shop.parked, [FORGOTTEN])
    assert wallet.effects.count(kind) == 1


def test_the_advice_moves_on_to_the_next_step_whose_key_is_forgotten(shop):
    def to_look_up():
        return set(re.findall(r"its call\.reference is (\S+),", shop.run("raytx show o1")))

    shop.fail(Sale(failing="prepare", has_effect=False), flow=pay_in_halves)
    until(lambda: len(wallet.answers), 2)
    shop.pass_hours(7, is_down=True)
    first = until(to_look_up)
    shop.run("raytx retry o1 --not-served")
    until(lambda: to_look_up() - first)
    # The same command says nothing about a step that its operator has not seen.
    assert '"refused"' in shop.run("raytx retry o1 --not-served --json")
    assert wallet.effects == ["prepare"]


def test_the_answer_to_an_inquiry_repeats_no_commit(shop, monkeypatch):
    shop.fail(Sale(failing="commit"))
    peers = []
    check = _RunningClock.check
    monkeypatch.setattr(
        _RunningClock, "check", lambda clock: (peers.append(clock._work.peer), check(clock))
    )
    shop.pass_hours(7, is_down=True)
    until(lambda: peers.count("") > 1)
    assert wallet.effects.count("commit") == 1


def test_only_a_statement_that_names_the_call_counts_as_an_answer(shop, monkeypatch):
    shop.fail(Sale(failing="perform", has_effect=False))
    shop.pass_hours(7)
    until(shop.parked, [FORGOTTEN])
    confirm_everything(monkeypatch)
    for options in (
        "o1",
        "--key o1",
        f"--code {FORGOTTEN}",
        "--parked",
        "--parked --not-served",
        "o1 --served bonus",
        "o1 --not-served --attempt 2",
        "o1 --not-served --step pay",
    ):
        assert '"refused"' in shop.run(f"raytx retry {options} --json")
    assert re.search(r"call\.reference is \w+-bonus", shop.run("raytx retry o1"))
    assert wallet.effects.count("perform") == 0
    shop.run(f"raytx retry --code {FORGOTTEN} --not-served")
    shop.wait_until_ended()
    assert wallet.effects.count("perform") == 1
    assert "bonus attempt 1 not served" in shop.run("raytx acts")


def test_a_statement_is_no_answer_about_a_loss(shop):
    shop.fail(Sale(failing="commit", has_effect=False), flow=buy_and_thank)
    shop.pass_hours(7)
    until(shop.parked, ["BOUNCED", FORGOTTEN])
    shop.restore(after_hours=0)
    until(shop.parked, ["E_FAILOVER", FORGOTTEN])
    shop.run("raytx retry o1 --not-served")
    until(shop.parked, ["E_FAILOVER"])
    assert wallet.effects.count("commit") == 1
    assert not shop.has_running_calls()
    assert shop.parked() == ["E_FAILOVER"]


@pytest.mark.parametrize("selection", ["--service mail", "--code BOUNCED"])
def test_a_retry_that_selects_another_step_is_no_answer(shop, selection):
    shop.fail(Sale(failing="perform"), flow=thank)
    shop.pass_hours(7)
    until(shop.parked, ["BOUNCED", FORGOTTEN])
    assert '"refused"' in shop.run(f"raytx retry {selection} --yes --json")
    assert wallet.effects == ["perform"]


@pytest.mark.parametrize("has_effect", [False, True])
def test_the_retry_of_a_parent_is_no_answer_for_its_subflow(shop, caplog, has_effect):
    shop.fail(Sale(failing="prepare", has_effect=has_effect), flow=renew)
    shop.pass_hours(7, is_down=True)
    until(shop.parked, [FORGOTTEN, "E_SERVICE_ERROR"])
    caplog.clear()
    shop.run("raytx retry --parked --yes")
    until(lambda: "rule=forgotten_key" in caplog.text or "commit" in wallet.effects)
    assert wallet.effects.count("prepare") == has_effect

    child = until(
        lambda: re.search(rf"(\w+) is parked with {FORGOTTEN}", shop.run("raytx show o1"))
    )
    answer = "has taken effect" if has_effect else "has not"
    advice = until(lambda: re.search(f"{answer}: `(.*?)`", shop.run(f"raytx show {child[1]}")))
    shop.run(advice[1])
    shop.run("raytx retry o1")
    shop.wait_until_ended()
    assert wallet.effects.count("prepare") == 1
    assert ("rollback" in wallet.effects) is has_effect


@pytest.mark.parametrize(
    ("kind", "has_effect"),
    sample(
        [("prepare", True), ("perform", False)],
        long=[*product(["prepare", "perform"], [False, True])],
    ),
)
def test_an_ask_is_not_repeated_under_a_forgotten_key_either(shop, kind, has_effect):
    shop.fail(Sale(failing=kind, has_effect=has_effect), flow=transfer)
    shop.pass_hours(7, is_down=True)
    until(lambda: shop.parked() or wallet.effects.count(kind) > has_effect)
    answer = "has taken effect" if has_effect else "has not"

    # The rollback that follows a cancel would ask again, so it is parked in its turn.
    for _ in range(2 if has_effect and kind == "prepare" else 1):
        until(shop.parked, [FORGOTTEN])
        assert wallet.effects.count(kind) == has_effect
        shown = shop.run("raytx show o1")
        assert "call.reference" not in shown
        shop.run(re.search(f"{answer}: `(.*?)`", shown)[1])
    shop.wait_until_ended()
    assert wallet.effects.count(kind) == 1


@pytest.mark.parametrize(
    "command",
    [
        "raytx reconcile --nothing-lost --yes",
        "raytx retry --parked",
        "raytx retry --code E_FAILOVER --yes",
        "raytx retry o1",
        *sample(
            [],
            long=[
                "raytx reconcile --nothing-lost",
                "raytx retry --parked --yes",
                "raytx retry --flow buy --yes",
            ],
        ),
    ],
)
def test_only_a_statement_about_the_order_is_an_answer_after_a_move(shop, monkeypatch, command):
    confirm_everything(monkeypatch)
    shop.fail(Sale(failing="perform"))
    shop.restore(after_hours=7)
    until(shop.parked, ["E_FAILOVER"])
    shop.run(command)
    until(lambda: shop.parked() == [FORGOTTEN] or wallet.effects.count("perform") > 1)
    assert wallet.effects.count("perform") == 1


@pytest.mark.parametrize(
    ("command", "hours"),
    [("raytx retry o1 --not-served", 7), ("raytx reconcile --nothing-lost --yes", 1)],
)
def test_a_step_goes_on_after_a_move_if_it_is_looked_up_or_its_key_lasts(shop, command, hours):
    shop.fail(Sale(failing="perform", has_effect=False))
    shop.restore(after_hours=hours)
    until(shop.parked, ["E_FAILOVER"])
    wallet.answers.clear()
    calls = wallet.calls
    shop.run(command)
    until(lambda: wallet.calls > calls)


def test_a_decided_step_is_looked_up_only_once_its_lost_call_has_ended(shop, monkeypatch):
    shop.fail(Sale(failing="perform", has_effect=False))
    monkeypatch.setattr(ForgetfulWallet, "call_ms_max", 60_000)
    shop.restore(after_hours=7)
    until(shop.parked, ["E_FAILOVER"])
    calls = wallet.calls
    assert "E_CALL_UNDER_WAY" in shop.run("raytx retry o1 --not-served --json")
    shop.pass_hours(0.1)
    shop.run("raytx retry o1 --not-served")
    until(lambda: wallet.calls > calls)


def test_a_planned_move_is_no_answer_for_a_step_whose_key_was_forgotten_before(shop):
    shop.fail(Sale(failing="commit"), flow=buy_and_thank)
    shop.pass_hours(7)
    until(shop.parked, ["BOUNCED", FORGOTTEN])
    shop.restore(after_hours=0)
    until(shop.parked, ["E_FAILOVER", FORGOTTEN])
    shop.run("raytx reconcile --nothing-lost --yes")
    until(lambda: not shop.has_running_calls() and "E_FAILOVER" not in shop.parked())
    assert wallet.effects.count("commit") == 1


def test_an_ask_that_raises_its_refusal_has_sent_its_call(shop, monkeypatch):
    def serve(*_):
        wallet.calls += 1
        raise Abort("NO")

    monkeypatch.setattr(ForgetfulWallet, "keys_kept_ms", 0)
    monkeypatch.setattr(wallet, "serve", serve)
    shop.pass_hours(0, is_down=True)
    shop.client.start(transfer, Sale(), key="o1").answer(WAIT_S)
    until(lambda: shop.parked() or wallet.calls > 1)
    assert wallet.calls == 1


def test_a_rollback_is_parked_too(shop):
    shop.fail(Sale(failing="rollback"))
    shop.pass_hours(7, is_down=True)
    until(shop.parked, [FORGOTTEN])
    assert wallet.effects == ["prepare", "rollback"]


def test_a_first_call_is_made_however_late_it_is(shop):
    for flow in pay_on_delivery, reward:
        shop.client.submit(flow, Sale(), key=flow.name).waiting().answer(WAIT_S)
    shop.pass_hours(48, is_down=True)
    shop.run("raytx pause --service wallet --reason test")
    shop.client.signal(shipped, True, key="reward").answer(WAIT_S)
    assert shop.client.lookup(key="reward").outcome(WAIT_S).committed
    shop.pass_hours(48)
    shop.run("raytx resume --service wallet")
    shop.client.signal(shipped, True, key="pay_on_delivery").answer(WAIT_S)
    shop.wait_until_ended()
    assert sorted(wallet.effects) == ["commit", "perform", "prepare"]


@pytest.mark.parametrize("kind", sample(["commit"], long=KINDS))
def test_without_a_time_a_step_is_parked_until_a_deploy_names_the_real_one(shop, monkeypatch, kind):
    monkeypatch.setattr(ForgetfulWallet, "keys_kept_ms", None)
    shop.pass_hours(0, is_down=True)
    shop.fail(Sale(failing=kind))
    shop.pass_hours(0.5)
    until(shop.parked, [FORGOTTEN])
    assert "`keys_kept_ms` and deploy" in shop.run("raytx show o1")
    # The provider has recovered, and still knows the key.
    wallet.answers = {key: (at_ms, False) for key, (at_ms, _) in wallet.answers.items()}
    monkeypatch.setattr(ForgetfulWallet, "keys_kept_ms", timedelta(hours=6))
    shop.pass_hours(0, is_down=True)
    shop.wait_until_ended()
    assert sorted(wallet.effects) == ["commit", "perform", "prepare"]


class Gate:
    """Holds calls back before they are noted as sent. A service makes some during a pause."""

    def __init__(self, shop):
        self._shop = shop
        self._is_closed = False
        self._passing = 0

    @contextmanager
    def closed(self):
        self._is_closed = True
        yield
        self._is_closed = False

    async def pass_through(self, start, clock, *, has_waited):
        while self._is_closed and not clock._has_started:
            await asyncio.sleep(0.01)
        self._passing += 1
        try:
            await start(clock, has_waited=has_waited)
        finally:
            self._passing -= 1

    def has_nothing_behind(self):
        if self._passing:
            return False
        with closing(place_at(self._shop.data).read_service("wallet")) as store:
            noted = store.rows("SELECT kind FROM calls WHERE called_ms > 0")
        # The note of a prepare that has succeeded stays until the commit is called.
        return all(kind == Kind.PREPARE for (kind,) in noted)


@pytest.fixture
def gate(shop, monkeypatch):
    gate = Gate(shop)
    start = _RunningClock.start

    async def start_at_gate(clock, *, has_waited):
        await gate.pass_through(start, clock, has_waited=has_waited)

    monkeypatch.setattr(_RunningClock, "start", start_at_gate)
    return gate


@pytest.mark.parametrize(
    ("kind", "is_down"),
    sample(
        [("prepare", True), ("commit", False), ("perform", True)],
        long=[*product(KINDS, [False, True])],
    ),
)
def test_calls_that_never_left_do_not_age_their_keys(shop, gate, kind, is_down):
    wallet.refusing = kind
    for number in range(20):
        shop.client.start(buy, Sale(), key=f"o{number}").answer(WAIT_S)
    until(lambda: wallet.refusals >= 25)
    for _ in range(2):
        # A stop must not cut a call short, whose effect would then be unknown.
        with gate.closed():
            shop.pause_and_pass_hours(8, is_down=is_down, is_ready=gate.has_nothing_behind)
        refusals = wallet.refusals
        until(lambda refusals=refusals: wallet.refusals > refusals + 1)
    wallet.refusing = ""
    until(lambda: len(wallet.effects) >= 60 or FORGOTTEN in shop.parked())
    assert Counter(wallet.effects) == {"prepare": 20, "commit": 20, "perform": 20}
    shop.wait_until_ended()
    with closing(place_at(shop.data).read_service("wallet")) as store:
        assert store.rows("SELECT * FROM calls") == []


@pytest.mark.parametrize(
    ("is_found", "is_down"),
    sample([(False, False), (True, True)], long=[*product([False, True], [False, True])]),
)
def test_only_polls_that_look_their_operation_up_outlast_its_key(shop, is_found, is_down):
    wallet.pending = NotYet(is_found=is_found)
    shop.client.start(buy, Sale(), key="o1").answer(WAIT_S)
    until(lambda: wallet.reached.count("perform") > 1 and "COMMITTED" in shop.step_states("o1"))
    shop.pause_and_pass_hours(7, is_down=is_down)
    wallet.pending = None
    if is_found:
        shop.wait_until_ended()
    else:
        until(shop.parked, [FORGOTTEN])


def test_an_outage_does_not_hide_an_earlier_call(shop):
    shop.fail(Sale(failing="perform"))
    wallet.refusing = "perform"
    until(lambda: wallet.refusals > 1)
    shop.pass_hours(7, is_down=True)
    wallet.refusing = ""
    until(shop.parked, [FORGOTTEN])
    assert wallet.effects.count("perform") == 1


def test_a_backlog_that_was_never_sent_outlasts_a_long_stop(shop):
    shop.client.submit(reward, Sale(), key="o1").waiting().answer(WAIT_S)
    shop.run("raytx pause --service wallet --reason test")
    shop.client.signal(shipped, True, key="o1").answer(WAIT_S)
    assert shop.client.lookup(key="o1").outcome(WAIT_S).committed
    shop.pass_hours(48, is_down=True)
    shop.run("raytx resume --service wallet")
    until(lambda: wallet.effects or shop.parked(), ["perform"])


def test_a_call_that_only_waited_for_a_slot_outlasts_a_long_stop(shop):
    shop.client._close_and_log(0)
    shop.start(outside_calls_max=1)
    slow_bank.reset()
    for key in "o1", "o2", "o3":
        shop.client.start(deposit, Sale(), key=key).answer(WAIT_S)
    # The first call has left, and the service has noted that the others have not.
    until(lambda: (len(slow_bank.references), shop.notes("slow_bank")), (1, 2))
    shop.client._close_and_log(0)
    slow_bank.is_open = True
    shop.ahead_ms += HOUR_MS
    shop.start()
    until(lambda: len(slow_bank.references) + len(shop.parked()), 4)
    assert (shop.parked(), len(set(slow_bank.references))) == ([FORGOTTEN], 3)


def test_a_restore_does_not_trust_that_a_call_was_never_sent(shop):
    wallet.refusing = "commit"
    shop.client.start(buy, Sale(), key="o1").answer(WAIT_S)
    until(lambda: wallet.refusals > 1)
    shop.run(f"raytx backup {shop.data}-backup")
    wallet.refusing = ""
    shop.wait_until_ended()
    shop.start_from_backup(after_hours=7)
    until(lambda: FORGOTTEN in shop.parked() or wallet.effects.count("commit") > 1)
    assert wallet.effects.count("commit") == 1


@pytest.mark.parametrize("kind", sample(["perform"], long=KINDS))
def test_without_keys_only_a_call_that_never_left_is_repeated(shop, monkeypatch, kind):
    monkeypatch.setattr(ForgetfulWallet, "keys_kept_ms", 0)
    shop.pass_hours(0, is_down=True)
    wallet.refusing = kind
    shop.client.start(buy, Sale(failing=kind, has_effect=False), key="o1").answer(WAIT_S)
    until(lambda: wallet.refusals > 1)
    wallet.refusing = ""
    until(shop.parked, [FORGOTTEN])
    shop.pass_hours(0, is_down=True)
    until(shop.parked, [FORGOTTEN])
    assert wallet.reached.count(kind) == 1
    # Each statement permits one more call, however often it is sent.
    for calls, statement in enumerate(["", "--attempt 2"], start=2):
        with ThreadPoolExecutor() as pool:
            retry = partial(Operator(shop.client).retry, who="ann", served=[], attempt=calls - 1)
            list(pool.map(retry, [["o1"]] * 4))
        until(lambda: wallet.reached.count(kind), calls)
        until(lambda: not shop.has_running_calls())
        shop.pass_hours(0, is_down=True)
        assert '"refused"' in shop.run(f"raytx retry o1 --not-served {statement} --json")
        assert (shop.parked(), wallet.reached.count(kind)) == ([FORGOTTEN], calls)


def test_the_status_says_that_the_provider_replays_an_error(shop):
    shop.fail(Sale(failing="perform"))
    status = until(lambda: "stored error" in (found := shop.run("raytx status")) and found)
    assert "unavailable" not in status


@pytest.mark.parametrize(("hours", "is_trusted"), [(4, True), (5, False)])
def test_the_advice_after_a_restore_trusts_keys_for_the_services_time(shop, hours, is_trusted):
    shop.client.submit(pay_on_delivery, Sale(), key="o1").waiting().answer(WAIT_S)
    shop.restore(after_hours=hours)
    (item,) = json.loads(shop.run("raytx reconcile --json"))["sleeping"]
    assert bool(item["if_steps_known"]) is is_trusted


def test_a_served_sleeper_is_parked_if_it_wakes_after_its_keys_time(shop):
    shop.client.submit(pay_on_delivery, Sale(), key="o1").waiting().answer(WAIT_S)
    shop.restore(after_hours=1)
    shop.run("raytx retry o1 --served pay")
    shop.pass_hours(6)
    shop.client.signal(shipped, True, key="o1").answer(WAIT_S)
    until(shop.parked, ["E_FAILOVER"])
    assert wallet.effects == []


def test_one_command_answers_for_all_delayed_starts_of_a_flow(shop):
    for number in range(3):
        shop.client.submit(buy_later, Sale(), key=f"o{number}").outcome(WAIT_S)
    until(lambda: len(shop.client.transactions(TransactionQuery(sleeping=True)).answer()), 3)
    shop.restore(after_hours=1)
    flows = json.loads(shop.run("raytx reconcile --json"))["sleeping_flows"]
    shop.run(flows["buy"]["command"] + " --yes")
    assert json.loads(shop.run("raytx reconcile --json"))["sleeping"] == []
    shop.pass_hours(100, is_down=True)
    until(lambda: wallet.effects.count("perform"), 3)


def test_one_command_answers_for_the_other_sleepers_of_a_flow(shop):
    for number in range(3):
        shop.client.submit(pay_on_delivery, Sale(), key=f"o{number}").waiting().answer(WAIT_S)
    shop.client.submit(reward, Sale(), key="other").waiting().answer(WAIT_S)
    shop.restore(after_hours=1)
    shop.run("raytx retry o0 --served pay")
    flows = json.loads(shop.run("raytx reconcile --json"))["sleeping_flows"]
    assert flows["pay_on_delivery"]["command"] in shop.run("raytx reconcile")
    shop.run(flows["pay_on_delivery"]["command"] + " --yes")
    found = json.loads(shop.run("raytx reconcile --json"))
    assert [item["key"] for item in found["sleeping"]] == ["other"]
    # The finding for this order has not been replaced.
    assert found["retried"] == ["o0"]
