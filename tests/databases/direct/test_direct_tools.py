"""Direct steps in the operator's commands, the deploy check and `raytx test`."""

import sys
from types import ModuleType

import pytest

from databases.banks import SCHEMA, Cards, Script
from databases.tills import A_DAY, JOURNAL, DirectTill, Till, failing
from polling import WAIT_S, until
from raytx import App, DefiniteError, Flow, RetryPolicy
from raytx.doctor.own_databases import SLOTS, examine_servers
from raytx.storage.postgres.url import find_url
from raytx.testing.contract import flows
from raytx.testing.postgres_server import PostgresServer
from raytx.testing.run_all import CheckPlan, run_all


async def sleeper(tx):
    await tx.step("east.take", 10)
    await tx.step("east.fee", 1)
    await tx.sleep(A_DAY)


def states(ops):
    return [step["state"] for step in ops.command("show", "order")["steps"]]


def test_a_direct_step_is_never_shown_as_prepared_or_held(rig, till, ops):
    txn = rig.submit(sleeper, key="order").waiting().answer(WAIT_S).transaction
    assert states(ops) == ["APPLIED", "APPLIED"]
    page = ops.console(f"/transactions/{txn}").partition("<h1>")[2]
    for text in (ops.command("show", "order", as_json=False).lower(), page.lower()):
        assert "applied" in text
        assert not [word for word in ("prepared", "held", "holds") if word in text]
    rig.client.cancel(key="order").applied().answer(WAIT_S)
    until(lambda: states(ops), ["ROLLED_BACK", "KEPT"])


@pytest.mark.parametrize("oldest", ["east.take", "cards.charge"])
def test_a_step_is_shown_as_undone_while_an_older_rollback_is_parked(rig, till, ops, oldest):
    async def rollback_charge(self, call, request: str, result: str | None) -> None:
        raise RuntimeError("planted")

    async def order(tx):
        thrice = RetryPolicy(attempts_max=3, attempt_timeout_ms=60_000)
        await tx.step(oldest, 10 if oldest == "east.take" else "card", finish_retry=thrice)
        await tx.step("east.take", 20)
        await tx.sleep(A_DAY)

    till.hooks["undo 10 (90, E_CANCELLED)"] = failing()
    rig.cards = type("BrokenCards", (Cards,), {"rollback_charge": rollback_charge})()
    rig.submit(order, key="order").waiting().answer(WAIT_S)
    rig.client.cancel(key="order")
    ops.await_parking()
    shown = ops.command("show", "order")
    assert shown["steps"][0]["state"] != "ROLLED_BACK"
    assert shown["steps"][1]["state"] == "ROLLED_BACK"
    assert shown["steps"][0]["attempts"] == shown["tracebacks"][0]["attempt"]


def test_an_erasure_reaches_the_request_and_mentions_the_barriers(rig, till, ops):
    async def order(tx):
        await tx.step("east.hold", 77)

    txn = rig.run(order, key="order").transaction
    until(lambda: ops.stored().ended_ms > 0)
    (result,) = ops.operator.forget([txn], who="me", reason="ticket 1")
    assert "barriers of its direct steps" in result.message
    assert ops.command("show", "order")["steps"][0]["request"] != 77
    assert ops.violations() == []


class WithoutUndo(Till):
    rollback_take = None


class WithUndo(Till):
    def rollback_fee(self, db, amount: int, result: None) -> None: ...


class WithOtherResult(Till):
    def prepare_take(self, db, amount: int) -> list[str]: ...

    def rollback_take(self, db, amount: int, result: list[str]) -> None: ...

    def commit_take(self, db, amount: int, result: list[str]) -> None: ...


@pytest.mark.parametrize(
    ("kind", "words"),
    [
        (WithoutUndo, "the handlers of step 'take' were"),
        (WithUndo, "the handlers of step 'fee' were"),
        (WithOtherResult, "the stored result of step 'take' cannot be read"),
    ],
)
def test_a_deploy_cannot_change_the_handlers_of_an_open_step(rig, till, kind, words):
    rig.submit(sleeper).waiting().answer(WAIT_S)
    rig.stop()
    rig.east = kind(rig.urls[0])
    with pytest.raises(DefiniteError, match=words):
        assert rig.client


def test_the_doctor_counts_no_slots_for_direct_steps(rig):
    app = App([DirectTill(rig.urls[0]), rig.west], [])
    (found,) = (one.found for one in examine_servers(app) if one.check == SLOTS)
    assert "for west" in found
    assert "for east" not in found


@pytest.fixture(scope="module")
def default_server(postgres_installed):
    with PostgresServer(fsync="off") as started:
        yield started


@pytest.fixture
def check(tmp_path, monkeypatch):
    monkeypatch.setattr(flows, "HASH_SEEDS", ())
    (tmp_path / "schema.sql").write_text(f"{SCHEMA}; {JOURNAL}")

    def run(server, kind, *last_steps):
        async def order(tx, script):
            await tx.step("east.take", script.arguments[0])
            await tx.sleep(A_DAY)
            for step in last_steps:
                await tx.step(*step)
            await tx.step("cards.charge", "card")

        def example(number):
            return {"name": "", "arguments": [number % 3 + 1]}

        services = [kind(pytest.fail), Cards()]
        flow = Flow(name="order", input=Script, run=order, services=services, example=example)
        monkeypatch.setitem(sys.modules, "tills_app", module := ModuleType("tills_app"))
        module.app = App(services, [flow], allow=["unstable_key"])
        place = {"postgres": find_url(server.url), "schema": tmp_path / "schema.sql"}
        plan = CheckPlan("tills_app:app", ignore_attributes=["calls"], parts=("contract",), **place)
        reports = run_all(plan).contracts
        findings = [finding.told for report in reports for finding in report.findings]
        return findings + [note for report in reports for note in report.warnings]

    return run


class Notifying(DirectTill):
    def add(self, db, amount):
        db.execute("NOTIFY accounts")
        update = "UPDATE accounts SET balance = balance + %s WHERE id = 0 RETURNING balance"
        return db.execute(update, [amount]).fetchone()[0]


class Empty(Notifying):
    def rollback_take(self, db, amount: int, result: int) -> None: ...


class WrongSign(Notifying):
    def rollback_take(self, db, amount: int, result: int) -> None:
        self.add(db, -amount)


class Overwriting(Notifying):
    def rollback_take(self, db, amount: int, result: int) -> None:
        db.execute("UPDATE accounts SET balance = %s WHERE id = 0", [result + amount])


class Raising(Notifying):
    def commit_take(self, db, amount: int, result: int) -> None:
        db.execute("UPDATE missing SET paid = true")


class Unlocked(Notifying):
    def add(self, db, amount):
        (balance,) = db.execute("SELECT balance FROM accounts WHERE id = 0").fetchone()
        db.execute("UPDATE accounts SET balance = %s WHERE id = 0", [balance + amount])
        return balance + amount


def test_sound_steps_pass_on_a_server_with_default_settings(check, default_server):
    assert check(default_server, Notifying) == []


def test_a_numeric_status_may_rise_with_the_step_and_its_rollback(check, default_server, tmp_path):
    class Numbering(Notifying):
        def prepare_take(self, db, amount: int) -> int:
            db.execute("UPDATE tickets SET status = 2")
            return amount

        def rollback_take(self, db, amount: int, result: int) -> None:
            db.execute("UPDATE tickets SET status = 3")

    with (tmp_path / "schema.sql").open("a") as schema:
        schema.write("; CREATE TABLE tickets (id int PRIMARY KEY, status int)")
        schema.write("; INSERT INTO tickets VALUES (1, 1)")
    assert check(default_server, Numbering) == []


def test_a_service_with_both_kinds_of_step_passes(check, server):
    class Mixed(Till, Notifying):
        def transact_add(self, db, request: tuple[int, int]) -> None:
            db.execute("UPDATE accounts SET balance = balance + %s WHERE id = %s", request[::-1])

    assert check(server, Mixed, ("east.add", (1, 1))) == []
    (found, *_) = check(server, Mixed, ("east.add", (1, 1)), ("east.hold", 1))
    assert "before the flow's first transact_ step" in found


@pytest.mark.parametrize(
    ("kind", "words"),
    [
        (Empty, "it changes nothing"),
        (WrongSign, "the same way as its step"),
        (Overwriting, "over a later order's change"),
        (Raising, "would park the order"),
        (Unlocked, "this read takes no lock"),
    ],
)
def test_a_mistake_in_a_real_handler_is_found(check, default_server, kind, words):
    assert any(words in text for text in check(default_server, kind))
