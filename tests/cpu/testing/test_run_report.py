"""A pass of `raytx test` has a fixed minimum and a true last line, and a failure shows the bug."""

import sys
from datetime import timedelta
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
from pydantic import BaseModel, SecretStr

from raytx import App, Call, Flow, SerializableService, Service, State, Tx
from raytx.testing import provider_books
from raytx.testing.contract import check, flows
from raytx.testing.run_all import CheckPlan, run_all
from raytx.testing.run_report import last_line, to_json

ALL_CLEAR = "passed, with every kind of fault at every service"
NAMES = count()


class Loan(BaseModel):
    title: str
    pin: SecretStr = SecretStr("hunter2")
    api_key: str = "hunter3"


class Shelf(SerializableService):
    name = "shelf"

    def transact_lend(self, state: State, loan: Loan) -> int:
        state["lent"] = state.get("lent", 0) + 1
        return state["lent"]


class Mail(Service):
    name = "mail"
    call_ms_max = 1_000
    keys_kept_ms = 86_400_000
    is_careless = False

    async def perform_send(self, call: Call, title: str) -> None:
        provider_books().release(title, "" if self.is_careless else call.idempotency_key, amount=1)


class CarelessMail(Mail):
    is_careless = True


async def lend(tx: Tx, loan: Loan) -> None:
    await tx.step("shelf.lend", loan)


async def lend_and_remind(tx: Tx, loan: Loan) -> None:
    await lend(tx, loan)
    tx.start("remind", loan, key=f"remind/{loan.title}", at=tx.now + timedelta(days=3))


async def remind(tx: Tx, loan: Loan) -> None:
    tx.after_commit("mail.send", loan.title)


def app_of(*examples, others=(), mail=Mail, invariants=()):
    services = [Shelf(), mail()]

    def flow(run, example=None):
        return Flow(name=run.__name__, input=Loan, run=run, services=services, example=example)

    defined = [flow(run, lambda n: Loan(title=f"t{n}")) for run in examples]
    return App(flows=[*defined, *map(flow, others)], invariants=invariants)


@pytest.fixture
def tested(monkeypatch, tmp_path):
    monkeypatch.setattr(flows, "HASH_SEEDS", ())
    monkeypatch.setitem(check.check_app.__kwdefaults__, "examples", 2)
    monkeypatch.setitem(check.check_app.__kwdefaults__, "cases", 0)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))

    def run(app, **options):
        name = f"app_{next(NAMES)}"
        monkeypatch.setattr(sys.modules[__name__], name, app, raising=False)
        plan = CheckPlan(f"{__name__}:{name}", **{"seconds": 1e-9, **options})
        results = run_all(plan)
        return to_json(plan, results) | {"last_line": last_line(plan, results)}

    return run


def test_a_started_flows_provider_gets_every_fault_even_without_time(tested):
    told = tested(app_of(lend_and_remind, others=[remind]))
    # There are six kinds of fault, and the lost answer is on the usual path.
    assert told["sweeps"]["lend_and_remind"]["trials"]["calls to providers"] == 6
    assert told["last_line"].startswith("passed, but not with every kind of fault")
    assert not told["tried_every_fault"]


def test_a_strict_test_finishes_the_first_round_and_counts_started_flows_as_tested(tested):
    told = tested(app_of(lend_and_remind, others=[remind]), strict=True)
    assert told["last_line"] == ALL_CLEAR
    assert told["not_tried"] == {}
    assert [note for report in told["contracts"] for note in report["notes"]] == []


@pytest.mark.parametrize("parts", [("contract",), ("sweep",), ("contract", "sweep")])
def test_the_last_line_names_what_has_never_run(tested, parts):
    told = tested(app_of(lend, others=[remind]), strict=True, parts=parts)
    assert told["ok"]
    assert told["tried_every_fault"] is ("sweep" in parts)
    assert told["last_line"].endswith("; never committed: remind; never reached: mail")
    assert "give it one" in told["not_tried"]["flow remind"]


def test_a_strict_warning_is_reported_before_any_fault(tested):
    told = tested(app_of(remind, mail=CarelessMail), strict=True, seconds=600)
    assert not told["ok"]
    assert told["sweeps"] == told["simulator"] == {}


def test_each_call_of_the_usual_path_loses_its_answer_even_without_time(tested):
    async def remind_twice(tx: Tx, loan: Loan) -> None:
        await remind(tx, loan)
        await remind(tx, loan)

    told = tested(app_of(remind_twice), parts=("sweep",))
    assert told["sweeps"]["remind_twice"]["trials"]["calls to providers"] == 7


def one_loan_at_most(ended):
    assert ended.stored("shelf").get("lent", 0) <= 1


@pytest.mark.parametrize("optimize", [0, 1])
def test_the_last_line_says_if_python_skips_the_asserts(tested, monkeypatch, optimize):
    python = SimpleNamespace(flags=SimpleNamespace(optimize=optimize))
    monkeypatch.setattr("raytx.testing.run_report.sys", python)
    told = tested(app_of(remind, invariants=[one_loan_at_most]), parts=("sweep",))
    assert ("PYTHONOPTIMIZE" in told["last_line"]) is bool(optimize)


def test_a_violation_ends_the_sweeps_of_the_other_flows(tested):
    told = tested(app_of(lend, remind, invariants=[one_loan_at_most]), seconds=600)
    assert list(told["sweeps"]) == ["lend"]


@pytest.mark.parametrize("part", ["sweep", "simulator"])
def test_a_report_lists_the_flows_and_handlers_without_secrets(tested, part):
    app = app_of(lend_and_remind, others=[remind], invariants=[one_loan_at_most])
    (text,) = tested(app, parts=(part,), seconds=600)["violations"]
    trace = Path(text.partition("\ntrace: ")[2].splitlines()[0]).read_text()
    story, messages = trace.split("the messages inside raytx:")
    assert "shelf.transact_lend({'title': 't" in story
    assert "'pin': '[redacted]', 'api_key': '[redacted]'}) returns 2" in story
    assert "started by lend_and_remind #" in story
    assert "mail.perform_send('t" in text
    assert "gets append" in messages
    assert "gets append" not in story
    assert "hunter" not in text + trace


class Forgetful(Service):
    name = "forgetful"

    def prepare_note(self, state: State, text: str) -> None:
        state["note"] = f"{text}!"

    def commit_note(self, state: State, text: str, result: None) -> None:
        raise ValueError(f"cannot keep {text}")

    def rollback_note(self, state: State, text: str, result: None) -> None: ...


def test_a_report_hides_an_examples_secret_that_has_left_its_field(tested):
    async def note(tx: Tx, loan: Loan) -> None:
        await tx.step("forgetful.note", loan.api_key)

    flow = Flow(
        name="note", input=Loan, run=note, services=[Forgetful()], example=lambda _: Loan(title="t")
    )
    told = tested(App(flows=[flow]), parts=("contract",))
    assert "cannot keep [redacted]" in str(told["violations"])
    assert "hunter" not in str(told)
