"""Deploys and state migrations keep what flows hold, and the commits that only the log has."""

from __future__ import annotations

from contextlib import nullcontext, suppress

import pytest

from polling import WAIT_S, until
from raytx import App, DefiniteError, Service
from raytx.actors.runtime.migrations import migrator
from raytx.deploy.in_process import host
from raytx.orchestrator.core.locks import locking_steps
from raytx.storage.engines import place_at
from raytx.wire.messages import Kind
from stored_data import theatre
from stored_data.clinic import assert_audit_passes
from stored_data.theatre import app_with, asleep, hall, lock_rows, pay, run, start, state_of

only_sqlite = pytest.mark.parametrize("data", ["sqlite"], indirect=True)


def to_records(key, value):
    return {key: {"guest": value} if isinstance(value, str) else value}


def migrating(*migrations) -> App:
    service = theatre.Hall()
    service.state_migrations = list(migrations)
    for number, migration in enumerate(migrations):
        if migration.__name__ == "<lambda>":
            migration.__name__ = f"migration_{number}"
    return app_with(service)


def skip_the_deploy_check(monkeypatch) -> None:
    monkeypatch.setattr(host, "refuse", lambda _: None)


@pytest.mark.parametrize("is_converted", [True, False])
def test_held_values_commit_in_the_new_form(data, monkeypatch, is_converted) -> None:
    def is_lost(command) -> bool:
        return not is_converted and command.locks.held

    with theatre.losing(monkeypatch, is_lost), start(data) as client:
        run(client, "restock", teas=10)
        asleep(client, "reserve", "ann")
        until(lambda: lock_rows(data) == (["(held)"] if is_converted else ["seat", "tea"]))
        client.deployment.stop()
    with start(data, migrating(to_records)) as client:
        assert state_of(data) == {"tea": 10}
        assert pay(client, "ann").committed
    assert state_of(data) == {"A1": {"guest": "ann"}, "tea": 7}
    assert_audit_passes(place_at(data), migrating(to_records))


@only_sqlite
def test_a_part_of_a_flow_that_has_woken_very_often_is_kept(data, monkeypatch) -> None:
    async def twice(tx, order):
        await tx.wait(theatre.paid, timeout=theatre.DAY, item="first")
        await tx.step(hall.transact_book, order)
        await tx.wait(theatre.paid, timeout=theatre.DAY)

    # One wake counts as 5,000.
    step = locking_steps.EXECUTIONS_PER_WAKE * 5_000
    for module in (locking_steps, migrator):
        monkeypatch.setattr(module, "EXECUTIONS_PER_WAKE", step)
    with (
        theatre.losing(monkeypatch, lambda one: one.locks.held),
        start(data, app_with(twice=twice)) as client,
    ):
        asleep(client, "twice", "ann")
        client.signal(theatre.paid, theatre.Done(), key="ann", item="first").answer(WAIT_S)
        until(lambda: lock_rows(data))
        client.deployment.stop()
    service = theatre.Hall()
    service.state_migrations = [to_records]
    with start(data, app_with(service, twice=twice)) as client:
        assert pay(client, "ann").committed
    assert state_of(data) == {"A1": {"guest": "ann"}}


DISTURBING = [
    (lambda k, v: {k.lower(): v}, "renames the key 'A1'"),
    (lambda k, v: {k: v, f"by/{v}": k} if k == "A1" else {k: v}, "splits the key 'A1'"),
    (lambda k, v: {} if k == "tea" else {k: v}, "deletes the key 'tea'"),
    (lambda k, v: {"A1" if k == "B1" else k: v}, "creates the key 'A1'"),
    (lambda k, v: {k: v * 100 if k == "tea" else v}, "changes the quantity 'tea'"),
    (lambda k, v: {k: float(v) if k == "tea" else v}, "changes the quantity 'tea'"),
]


@only_sqlite
@pytest.mark.parametrize("is_checked", [True, False])
def test_a_migration_that_disturbs_a_hold_names_the_holder(data, monkeypatch, is_checked) -> None:
    with start(data) as client:
        run(client, "restock", teas=10)
        run(client, "book", seat="B1")
        holder = asleep(client, "reserve", "ann")
    if not is_checked:
        skip_the_deploy_check(monkeypatch)
    for migration, problem in DISTURBING:
        with pytest.raises(DefiniteError, match=f"{problem}, which is held by {holder}"):
            start(data, migrating(migration))
    with start(data) as client:
        assert pay(client, "ann").committed
    assert state_of(data) == {"A1": "ann", "B1": "ann", "tea": 7}


@only_sqlite
def test_a_new_unit_is_noticed_although_the_held_quantity_is_absent(data) -> None:
    with start(data) as client:
        asleep(client, "deliver", "van")
    with pytest.raises(DefiniteError, match="changes the quantity 'tea'"):
        start(data, migrating(lambda key, value: {key: value * 100}))


def test_the_check_and_the_service_migrate_a_commit_that_only_the_log_has(data, monkeypatch):
    theatre.commit_without_applying(data, monkeypatch, "book")
    assert state_of(data) == {}
    with pytest.raises(DefiniteError, match="failed on the key 'A1'"):
        start(data, migrating(lambda key, value: {key: value + 1}))
    assert state_of(data) == {}
    start(data, migrating(to_records)).close()
    assert state_of(data) == {"A1": {"guest": "ann"}}


@only_sqlite
def test_a_service_stays_serializable_until_it_has_applied_its_commits(data, monkeypatch) -> None:
    class PlainHall(Service):
        name = "hall"

        def perform_book(self, state, order: theatre.Order) -> theatre.Done:
            return theatre.Done()

    async def idle(tx, order): ...

    others = [theatre.Flow(name="idle", input=theatre.Order, run=idle, services=[])]
    plain = App(services=[PlainHall(), theatre.cards], flows=others)
    transaction = theatre.commit_without_applying(data, monkeypatch, "book")
    for app in (plain, App(services=[theatre.cards], flows=others)):
        with pytest.raises(
            DefiniteError, match=f"yet to apply the commit of transaction {transaction}"
        ):
            start(data, app)
    skip_the_deploy_check(monkeypatch)
    with pytest.raises(DefiniteError, match=f"now a Service, but .* {transaction} is still open"):
        start(data, plain)
    start(data).close()
    assert state_of(data) == {"A1": "ann"}


@only_sqlite
def test_the_check_replays_logged_parts_and_built_in_steps(data, monkeypatch) -> None:
    async def without_fallback(tx, order):
        await tx.step(hall.transact_book, order, name="seat")
        await tx.wait(theatre.paid, timeout=theatre.DAY)

    async def other_amount(tx, order):
        await tx.step(hall.transact_book, order, name="seat")
        await tx.wait(theatre.paid, timeout=theatre.DAY)
        await tx.step(hall.transact_restock, theatre.Order(teas=9), name="restock")
        await tx.step(theatre.cards.prepare_charge, order, name="charge")

    def is_charge(command) -> bool:
        return (command.step, command.kind) == ("charge", Kind.PREPARE) and not charges.append(1)

    charges: list[int] = []
    with theatre.losing(monkeypatch, is_charge), start(data) as client:
        asleep(client, "reserve", "ann")
        asleep(client, "pay_later", "bob", seat="B1")
        client.signal(theatre.paid, theatre.Done(), key="bob").answer(WAIT_S)
        until(lambda: charges)
        client.deployment.stop()
    with pytest.raises(DefiniteError, match="of flow reserve"):
        start(data, app_with(reserve=without_fallback))
    with pytest.raises(DefiniteError, match="different request for restock"):
        start(data, app_with(pay_later=other_amount))
    with start(data, app_with(new=without_fallback)) as client:
        assert pay(client, "ann").committed
        assert client.lookup(key="bob").applied().answer(WAIT_S).committed
    assert state_of(data) == {"B1": "ann", "Standing ann": "ann", "tea": 3}


def test_the_hold_of_an_aborted_flow_blocks_no_migration(data, monkeypatch) -> None:
    with start(data) as client:
        run(client, "restock", teas=10)
        asleep(client, "reserve", "ann")
        until(lambda: lock_rows(data) == ["(held)"])
    with theatre.losing(monkeypatch, lambda one: one.kind is Kind.ROLLBACK), start(data) as client:
        assert client.cancel(key="ann").outcome().code == "E_CANCELLED"
        client.deployment.stop()
    assert lock_rows(data) == ["(held)"]
    with start(data, migrating(lambda key, value: {f"{key} ml": value * 200})):
        until(lambda: not lock_rows(data))
    assert state_of(data) == {"tea ml": 2_000}


def selling(block: str) -> App:
    """Return an app whose sale is in no attempt, or in one that is open, failed or succeeded."""

    async def sell(tx, order):
        with suppress(KeyError):
            async with nullcontext() if block == "none" else tx.attempt():
                await tx.step(hall.transact_sell, order)
                if block == "failed":
                    raise KeyError
                if block == "open":
                    await tx.wait(theatre.paid)
                    return
        await tx.wait(theatre.paid)

    return app_with(sell=sell)


@only_sqlite
@pytest.mark.parametrize(
    ("old", "refused", "problem", "accepted", "left"),
    [
        ("none", "open", "cannot be undone", "succeeded", 7),
        ("failed", "none", "kept the step sell", "failed", 10),
    ],
)
def test_a_deploy_cannot_change_which_held_steps_an_attempt_undoes(
    data, *, old, refused, problem, accepted, left
) -> None:
    with start(data, selling(old)) as client:
        run(client, "restock", teas=10)
        asleep(client, "sell", "ann")
    with pytest.raises(DefiniteError, match=problem), start(data, selling(refused)):
        pass
    with start(data, selling(accepted)) as client:
        assert pay(client, "ann").committed
    assert state_of(data) == {"tea": left}
