"""A provider's plain `def` handlers follow the rules of async ones, each on a thread."""

import asyncio
import functools
import subprocess
import sys
import threading
import time
from contextlib import nullcontext
from contextvars import ContextVar

import pytest
from pydantic import BaseModel

from polling import WAIT_S, until
from raytx import (
    Abort,
    AbortReason,
    App,
    Call,
    DefiniteError,
    Flow,
    NotYet,
    Refused,
    Service,
    Settings,
    State,
    Tx,
)
from raytx.actors.runtime.handlers import handler_threads
from raytx.testing import given, provider_books

TENANT = ContextVar("tenant", default="")


class Sale(BaseModel):
    card: str = "visa"
    is_regretted: bool = False


def logged(handler):
    @functools.wraps(handler)
    def wrapper(*arguments):
        return handler(*arguments)

    return wrapper


class BlockingCards(Service):
    name = "cards"
    call_ms_max = 30_000

    def __init__(self, block=lambda _call: None):
        super().__init__()
        self.block = block
        self.ran = []

    def note(self, what):
        with pytest.raises(RuntimeError, match="no running event loop"):
            asyncio.get_running_loop()
        assert TENANT.get() == ""
        TENANT.set(what)
        self.ran.append(what)

    def query_price(self, call: Call, card: str) -> int:
        self.note(call.step)
        return 40

    @logged
    def prepare_pay(self, call: Call, sale: Sale) -> str | Refused | NotYet:
        self.note("prepare")
        self.block(call)
        if sale.card == "declined":
            return Refused("DECLINED")
        provider_books().hold(call.reference, call.idempotency_key, amount=40)
        return call.reference

    async def commit_pay(self, call: Call, sale: Sale, result: str) -> None:
        self.ran.append("commit")
        provider_books().capture(result, call.idempotency_key)

    def rollback_pay(
        self, call: "Call", sale: Sale, result: str | None, reason: AbortReason
    ) -> None:
        self.note(f"rollback {reason.code}")
        provider_books().release(call.reference, call.idempotency_key)

    def perform_mail(self, call: Call, text: str) -> None:
        self.note(text)


def app_of(cards):
    @Flow.define(services=[cards])
    async def buy(tx: Tx, sale: Sale) -> int:
        cents = await tx.step(cards.query_price, sale.card)
        await tx.step(cards.prepare_pay, sale)
        if sale.is_regretted:
            raise Abort("REGRETTED")
        tx.after_commit(cards.perform_mail, "mail")
        return cents

    return App(flows=[buy])


@pytest.mark.parametrize("is_simulated", [False, True])
@pytest.mark.parametrize(
    ("sale", "code", "ends"),
    [
        (Sale(), "", {"commit", "mail"}),
        (Sale(card="declined"), "DECLINED", set()),
        (Sale(is_regretted=True), "REGRETTED", {"rollback REGRETTED"}),
    ],
)
def test_every_kind_of_handler_may_be_plain(raytx_connect, is_simulated, sale, code, ends):
    cards = BlockingCards()
    if is_simulated:
        scenario = given(app_of(cards)).submitted("buy", sale)
        ended = scenario.expect("ABORTED", code) if code else scenario.expect("COMMITTED")
        assert ended.captured("cards") == (0 if code else 40)
    else:
        outcome = raytx_connect(app_of(cards)).submit("buy", sale).outcome(WAIT_S)
        assert (outcome.code or "") == code
        states = [hold.state for hold in provider_books("cards").holds.values()]
        assert states == {"": ["captured"], "DECLINED": [], "REGRETTED": ["released"]}[code]
    until(lambda: set(cards.ran), {"price", "prepare", *ends})


@pytest.mark.parametrize("fault", ["late", "lost", "twice", "never", "overlap"])
def test_the_simulator_injects_its_faults_into_plain_handlers(fault):
    scenario = given(app_of(BlockingCards())).submitted("buy", Sale(), deadline_ms=100_000)
    assert scenario.provider("cards", fault, nth=2).expect("COMMITTED").captured("cards") == 40


@pytest.mark.parametrize(("lock", "charges"), [(nullcontext(), 2), (threading.Lock(), 1)])
def test_plain_handlers_overlap_where_they_sleep(lock, charges):
    made = []

    def charge_unless_charged(_call):
        with lock:
            is_charged = bool(made)
            time.sleep(0)
            if not is_charged:
                made.append("charge")

    scenario = given(app_of(BlockingCards(charge_unless_charged))).submitted("buy", Sale())
    scenario.provider("cards", "overlap", nth=2).expect("COMMITTED")
    assert len(made) == charges


def test_a_burst_gets_a_thread_for_each_call_and_idle_threads_end(raytx_connect, monkeypatch):
    monkeypatch.setattr(handler_threads.HANDLER_THREADS, "idle_s", 0.05)
    # A quarter of the slots is kept for commits and rollbacks.
    orders = Settings().outside_calls_max * 3 // 4
    together = threading.Barrier(orders)
    threads = set()

    def block(_call):
        threads.add(threading.current_thread())
        together.wait(WAIT_S)

    client = raytx_connect(app_of(BlockingCards(block)))
    handles = [client.submit("buy", Sale(), key=f"o{number}") for number in range(orders)]
    assert all(handle.outcome(WAIT_S).committed for handle in handles)
    assert len(threads) == orders
    until(lambda: any(thread.is_alive() for thread in threads), expected=False)


def test_a_call_that_has_timed_out_keeps_its_slot_while_its_thread_runs(raytx_connect):
    class Impatient(BlockingCards):
        call_ms_max = 50

    go = threading.Event()
    cards = Impatient(lambda _call: go.wait(WAIT_S))
    client = raytx_connect(app_of(cards), Settings(outside_calls_max=4))
    try:
        outcome = client.submit("buy", Sale(), deadline_ms=3_000).outcome(WAIT_S)
        assert not outcome.committed
        # The last slot is kept for the rollback.
        until(lambda: f"rollback {outcome.code}" in cards.ran)
        assert 1 <= cards.ran.count("prepare") <= 3
    finally:
        go.set()
    assert client.submit("buy", Sale()).outcome(WAIT_S).committed


@pytest.mark.parametrize("error", [StopIteration, SystemExit, TimeoutError, KeyError])
def test_any_exception_of_a_plain_handler_is_retried(raytx_connect, error):
    def block(call):
        if call.attempt == 1:
            raise error

    cards = BlockingCards(block)
    assert raytx_connect(app_of(cards)).submit("buy", Sale()).outcome(WAIT_S).committed
    assert cards.ran.count("prepare") == 2


HANGING = """
import sys, threading
from pydantic import BaseModel
from raytx import App, Call, Flow, Service, Tx, connect

hangs = threading.Event()

class Text(BaseModel): ...

class Mail(Service):
    name = "mail"
    def perform_send(self, call: Call, text: Text) -> None:
        hangs.set()
        threading.Event().wait()

mail = Mail()

@Flow.define(services=[mail])
async def greet(tx: Tx, text: Text) -> None:
    tx.after_commit(mail.perform_send, text)

client = connect(sys.argv[1], app=App(flows=[greet]), in_process=True)
client.submit(greet, Text()).outcome()
hangs.wait()
client.close(0)
"""


def test_a_hung_handler_does_not_keep_the_process_from_exiting(tmp_path):
    (tmp_path / "hanging.py").write_text(HANGING)
    subprocess.run([sys.executable, "hanging.py", "data"], cwd=tmp_path, timeout=WAIT_S, check=True)


def with_state(self, state: State, sale: Sale, result: str) -> None: ...


def unannotated(self, call, sale: Sale, result: str) -> None: ...


def with_yield(self, call: Call, sale: Sale, result: str) -> None:
    yield


async def ask(self, sale: Sale) -> None: ...


@pytest.mark.parametrize(
    ("members", "words"),
    [
        ({"commit_pay": with_state}, "commit_pay must be `async def` or annotate"),
        ({"commit_pay": unannotated}, "commit_pay must be `async def` or annotate"),
        ({"commit_pay": with_yield}, "contains a yield"),
        ({"rollback_pay": None}, "a call that has timed out may have taken effect"),
        ({"ask_pay": ask}, "ask_pay is not allowed together with"),
    ],
)
def test_a_wrong_handler_beside_plain_ones_is_refused(members, words):
    with pytest.raises(DefiniteError, match=words):
        type("Wrong", (BlockingCards,), members)().operations()


def test_a_client_is_told_that_only_a_flow_can_run_a_providers_query(raytx_connect):
    class Asked(BlockingCards):
        async def query_risk(self, call: Call, card: str) -> int:
            return 1

        def query_fee(self, call: Call, card: str) -> int:
            return 2

    cards = Asked()
    client = raytx_connect(app_of(cards))
    for query in cards.query_risk, cards.query_price:
        with pytest.raises(DefiniteError, match=r"await it with `tx\.step`"):
            client.query(query, "visa").answer()
    # Release 0.10.0 ran such a method as a query of the state.
    assert client.query(cards.query_fee, "visa").answer() == 2
