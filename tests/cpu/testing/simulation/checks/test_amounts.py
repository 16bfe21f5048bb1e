"""An app's invariants judge its state, its fake providers and its orders in every simulated run."""

import asyncio
import json
import shlex
import sys
from collections import Counter
from decimal import Decimal

import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from raytx import (
    App,
    Call,
    DatabaseService,
    DefiniteError,
    Flow,
    SerializableService,
    Service,
    State,
    Tx,
)
from raytx.cli.main import cli
from raytx.testing import (
    FinalState,
    Options,
    Simulator,
    Workload,
    explore,
    given,
    provider_books,
    with_fakes,
)
from raytx.testing.outside import ProviderBooks
from raytx.testing.simulation.sweeps.crash_sweep import paths_of
from raytx.testing.simulation.sweeps.fault_order import in_rounds


class Gift(BaseModel):
    cents: int


class Purse(Service):
    name = "purse"
    call_ms_max = 1_000

    async def prepare_take(self, call: Call, cents: int) -> str:
        await asyncio.sleep(0)
        provider_books().hold(call.reference, call.idempotency_key, amount=cents)
        return call.reference

    async def commit_take(self, call: Call, cents: int, result: str) -> None:
        provider_books().capture(call.reference, call.idempotency_key)

    async def rollback_take(self, call: Call, cents: int, result: str | None) -> None:
        provider_books().release(call.reference, call.idempotency_key)


class Box(SerializableService):
    name = "box"

    def transact_add(self, state: State, cents: int) -> None:
        state["cents"] = state.get("cents", 0) + cents


class LeakyBox(Box):
    def transact_add(self, state: State, cents: int) -> None:
        state["cents"] = min(state.get("cents", 0) + cents, 30)


@Flow.define(services=[Purse(), Box()], example=lambda n: Gift(cents=n + 1))
async def donate(tx: Tx, gift: Gift) -> None:
    await tx.step("purse.take", gift.cents)
    await tx.step("box.add", gift.cents)


def gifts_arrive(ended: FinalState) -> None:
    in_box = ended.stored("box").get("cents", 0)
    assert in_box == ended.captured("purse") == sum(gift.cents for gift in ended.committed(donate))


def app_with(*invariants, box=None):
    opening = [("donate", Gift(cents=5))] * 2
    app = App(flows=[donate], opening=opening, invariants=invariants)
    return with_fakes(app, box) if box else app


@pytest.fixture
def raytx_test(monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))

    def run(app, options):
        name = f"app_{id(app)}"
        monkeypatch.setattr(sys.modules[__name__], name, app, raising=False)
        arguments = ["test", f"{__name__}:{name}", "--workers=1", *shlex.split(options)]
        return CliRunner().invoke(cli, arguments, catch_exceptions=False)

    return run


def test_a_true_invariant_survives_random_schedules():
    assert (
        explore(Simulator(Workload(app_with(gifts_arrive), "donate")), range(5)).violation is None
    )


def test_a_random_schedule_checks_the_invariants():
    simulator = Simulator(Workload(app_with(gifts_arrive, box=LeakyBox()), "donate"))
    assert "gifts_arrive fails" in simulator.run(1, Options(transactions=9)).violation.text


def test_a_finding_has_the_line_the_values_the_shortest_run_and_its_replay(raytx_test):
    app = app_with(gifts_arrive, box=LeakyBox())
    (found,) = json.loads(raytx_test(app, "--only sweep --json").stdout)["violations"]
    first, how, *_, replay = found.splitlines()
    assert f"test_amounts.py, line {gifts_arrive.__code__.co_firstlineno + 2}, " in first
    assert "captured('purse') = 31; in_box = 30" in first
    assert how == "donate, crash sweep: donate examples 5, 6, 7 in a row"
    again = raytx_test(app, f"{replay[replay.index('--') :]} --json")
    assert json.loads(again.stdout)["violations"] == [found]


@pytest.mark.parametrize(
    ("invariant", "words"),
    [
        (lambda ended: ended.captured("purse") == 0, "returned False"),
        (lambda ended: ended.stored("bocks"), "there is no 'bocks'"),
        (lambda ended: ended.database("box"), "is no DatabaseService"),
    ],
)
def test_an_invariant_cannot_fail_in_silence(invariant, words):
    with pytest.raises(AssertionError, match=words):
        given(app_with(invariant)).run()


def test_an_invariant_must_run_when_it_is_called():
    async def later(_ended): ...

    def lazy(_ended):
        yield "wrong"

    for invariants in ([later], [lazy], gifts_arrive, ["gifts_arrive"]):
        with pytest.raises(DefiniteError, match="invariants: "):
            App(flows=[donate], invariants=invariants)


def test_an_invariant_that_reads_an_absent_database_is_listed_as_not_tried(raytx_test):
    class Archive(DatabaseService):
        name = "archive"

        def transact_file(self, db, cents: int) -> None: ...

    def is_filed(ended: FinalState) -> None:
        ended.database("archive").execute("SELECT 1")

    app = App(flows=[donate], extra_services=[Archive()], invariants=[is_filed])
    told = json.loads(raytx_test(app, "--only simulator --seeds 1 --json").stdout)
    assert told["ok"]
    assert told["not_tried"]["invariant is_filed"] == "'archive' is left out of this run"


def test_a_run_without_time_says_what_it_has_not_checked(raytx_test):
    result = raytx_test(app_with(), "--only sweep --seconds 1e-9 --strict")
    assert result.exit_code == 0
    assert "amounts were not checked" in result.stdout
    assert "invariants=[" in result.stdout
    assert result.stderr.splitlines()[-1] == "passed, with every kind of fault at every service"


def test_the_first_round_has_each_kind_of_fault_once_at_each_service():
    workload = Workload(app_with(), "donate")
    paths = {one.base.trial.case: one for one in paths_of(workload, Simulator(workload).books)}
    first, _ = in_rounds(workload.app, list(paths.values()))
    tried = Counter()
    for _, trial in first:
        base = paths[trial.case].base
        tried.update((base.parties[number - 1], fault) for number, fault in trial.messages)
        tried.update((base.points[n - 1].split()[0], trial.power) for n in trial.crashes)
        tried.update([trial.outside.fault] if trial.outside else [])
    kinds = "lose", "double", "swap", "late", False, True
    assert {(role, kind) for role in ("log", "purse", "box") for kind in kinds} < tried.keys()
    assert {"lost", "never", "twice"} < tried.keys()
    assert set(tried.values()) == {1}


@pytest.mark.parametrize(
    ("captured", "refunds", "left", "state"),
    [
        (None, [], 10, "captured"),
        (7, [2, 2], 3, "captured"),
        (None, [Decimal("2.5")], Decimal("7.5"), "captured"),
        (None, [4, None], 0, "released"),
        (None, [4, 6], 0, "released"),
        (None, [6, 6], -2, "captured"),
    ],
)
def test_a_provider_records_partial_captures_and_refunds(captured, refunds, left, state):
    books = ProviderBooks()
    books.hold("gift", amount=10)
    books.capture("gift", amount=captured)
    for number, amount in [*enumerate(refunds)] * 2:
        books.release("gift", f"refund {number}", amount=amount)
    assert books.holds["gift"].amount == left
    assert books.holds["gift"].state == state
