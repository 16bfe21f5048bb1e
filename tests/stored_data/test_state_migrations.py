"""State migrations run once for every entry, or change nothing, on both engines."""

from __future__ import annotations

import sys
from contextlib import closing
from decimal import Decimal

import pytest
from msgspec.structs import replace

from command_terms import changed
from needs import on_postgres
from polling import WAIT_S, until
from raytx import App, DefiniteError, ServiceAudit, SqlService, State, backward_compatible, connect
from raytx.actors.runtime.migrations import migrator
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.stored_state.store_reader import SnapshotState
from raytx.admin.data.backup import copy_deployment
from raytx.deploy.check.migration_check import applied_migrations
from raytx.deploy.in_process import actor_group, host
from raytx.storage.engines import place_at
from raytx.storage.tables import StoreError
from raytx.testing import ServiceBench
from raytx.wire.messages import Caution, Kind
from stored_data import clinic
from stored_data.clinic import ANN, BOB, ROOMS, Note, Visit, answered, asleep, visit


def to_cents(key, value):
    return {"cents": int(value * 100)} if key == "total" else {key: value}


def swap_names(key, value):
    return {{"free": "taken", "taken": "free"}.get(key, key): value}


def unwrap(key, value):
    return value["x"]


def add_suffix(key, value):
    return {f"{key}!": value}


class CentsTill(clinic.Till):
    state_migrations = (to_cents,)

    def transact_pay(self, state: State, request: Visit) -> Note:
        state["cents"] = state.get("cents", 0) + int(request.fee * 100)
        return Note(text=f"paid by {request.email}")


class SwappedRooms(clinic.Rooms):
    """The two keys have swapped their meanings, so each rename lands on an existing key."""

    state_migrations = (swap_names,)

    def commit_take(self, state: State, request: Visit, result: Note) -> None:
        state["free"] += 1

    def audit(self, state, rows, *, purged: bool = False) -> ServiceAudit:
        return super().audit({"taken": state["free"]}, rows, purged=purged)


def app_with(*services) -> App:
    by_name = clinic.app.by_service | {one.name: one for one in services}
    return App(services=list(by_name.values()), flows=clinic.SAGAS)


def till_with(*migrations):
    service = clinic.Till()
    service.state_migrations = list(migrations)
    return service


def start(data, *services):
    return connect(data, app=app_with(*services), in_process=True)


def state_of(data, service: str) -> dict:
    with closing(place_at(data).read_service(service)) as store:
        return dict(SnapshotState(store))


@pytest.fixture
def used(data) -> str:
    """A stopped deployment with one committed visit and one sleeping hold."""
    with start(data) as client:
        visit(client, ANN)
        asleep(client, BOB, "sleeper")
    return data


def test_a_sleeping_hold_commits_under_the_new_code_on_the_migrated_state(used) -> None:
    for _ in range(2):
        with start(used, CentsTill(), SwappedRooms()) as client:
            assert state_of(used, "till") == {"cents": 1_990}
            assert state_of(used, "rooms") == {"taken": ROOMS - 2, "free": 1}
    with start(used, CentsTill(), SwappedRooms()) as client:
        assert answered(client, client.lookup(key="sleeper"), BOB).committed
    assert state_of(used, "till") == {"cents": 3_980}
    assert state_of(used, "rooms") == {"taken": ROOMS - 2, "free": 2}
    clinic.assert_audit_passes(place_at(used), app_with(CentsTill(), SwappedRooms()))


def test_a_new_store_starts_with_all_migrations(data) -> None:
    for _ in range(2):
        with start(data, till_with(add_suffix)) as client:
            visit(client, ANN, fee=1)
    assert state_of(data, "till") == {"total": 2}


def test_only_new_migrations_run_and_code_that_changes_the_list_is_refused(used) -> None:
    start(used, till_with(to_cents)).close()
    start(used, till_with(to_cents, add_suffix)).close()
    assert state_of(used, "till") == {"cents!": 1_990}
    for migrations, problem in (
        ([to_cents], "has had the migration add_suffix, which this code lacks"),
        (
            [to_cents, swap_names, add_suffix],
            r"add_suffix as state_migrations\[1\].*keep the order",
        ),
        ([to_cents, swap_names], "this code has swap_names there, which would never run"),
    ):
        with pytest.raises(DefiniteError, match=problem):
            start(used, till_with(*migrations))
    assert state_of(used, "till") == {"cents!": 1_990}


def test_a_backward_compatible_migration_allows_a_rollback_and_never_runs_twice(used) -> None:
    def mark(key, value):
        return {key: value, f"{key} was migrated": True}

    start(used, till_with(mark)).close()
    with pytest.raises(DefiniteError, match=r"which this code lacks.*@backward_compatible"):
        start(used)
    # The declaration may follow the migration.
    declared = till_with(backward_compatible(mark))
    start(used, declared).close()
    with start(used) as client:
        assert visit(client, ANN).committed
    with pytest.raises(DefiniteError, match="has add_suffix there"):
        start(used, till_with(add_suffix))
    start(used, declared).close()
    assert state_of(used, "till") == {"total": 2 * Visit(email=ANN).fee, "total was migrated": True}
    with pytest.raises(DefiniteError, match="backward_compatible: str must be"):
        backward_compatible("mark")


def times(factor: int):
    def migrate(key, value):
        return {key: value * factor}

    return migrate


def test_a_second_migration_of_one_factory_is_refused(used) -> None:
    start(used, till_with(times(100))).close()
    with pytest.raises(DefiniteError, match=r"E_CONFIG: .*needs a name of its own"):
        start(used, till_with(times(2), times(100)))
    assert state_of(used, "till") == {"total": 1_990}


def test_a_refused_deploy_migrates_no_service(used) -> None:
    class WrongAudit(clinic.Rooms):
        state_migrations = (swap_names,)

    before = [state_of(used, name) for name in ("rooms", "till")]
    for services, problem in (
        ((SwappedRooms(), till_with(unwrap)), "failed on the key 'total'"),
        ((WrongAudit(), CentsTill()), "its audit fails on the migrated state: 998 are taken"),
    ):
        with pytest.raises(DefiniteError, match=f"E_CONFIG: .*{problem}"):
            start(used, *services)
    assert [state_of(used, name) for name in ("rooms", "till")] == before
    assert applied_migrations(place_at(used)) == {}


@pytest.mark.parametrize("is_durable", [False, True])
def test_a_crash_during_or_after_the_write_migrates_nothing_twice(used, monkeypatch, is_durable):
    rows = migrator.Migrator._rows
    replace_state = migrator.Migrator._replace_state

    def crash_in_the_write(self, scratch):
        yield from rows(self, scratch)
        raise StoreError("a simulated crash")

    def crash_afterwards(self, pending, held):
        replace_state(self, pending, held)
        raise StoreError("a simulated crash")

    with monkeypatch.context() as patched:
        crash = (
            ("_replace_state", crash_afterwards) if is_durable else ("_rows", crash_in_the_write)
        )
        patched.setattr(migrator.Migrator, *crash)
        patched.setattr(actor_group, "REOPEN_S", 0)
        try:
            start(used, till_with(add_suffix)).close()
        except Exception as error:  # noqa: BLE001
            assert "a simulated crash" in str(error)
    assert list(state_of(used, "till")) == ["total!" if is_durable else "total"]
    start(used, till_with(add_suffix)).close()
    assert state_of(used, "till") == {"total!": Decimal("19.90")}


@pytest.mark.parametrize("caution", [Caution.NONE, Caution.ALONE], ids=["carried", "stored"])
@pytest.mark.parametrize("is_decided", [True, False])
def test_a_locking_step_that_is_open_takes_effect_once_in_the_new_form(
    used, monkeypatch, is_decided, caution
) -> None:
    run = RoundRunner.run
    paid = []

    def lose_messages(self, works, *arguments, **options):
        # Without the vote of `rooms`, the transaction stays undecided.
        lost = ("pay", Kind.COMMIT) if is_decided else ("take", Kind.PREPARE)
        kept = [one for one in works if (one.command.step, one.command.kind) != lost]
        kept = [replace(one, command=changed(one.command, caution=caution)) for one in kept]
        outcomes = run(self, kept, *arguments, **options)
        paid.extend(one for one in kept if one.command.step == "pay")
        return outcomes

    def lock_rows() -> int:
        with closing(place_at(used).read_service("till")) as store:
            return store.value(f"SELECT count(*) FROM {store.prefix}locks")

    with monkeypatch.context() as patched:
        patched.setattr(RoundRunner, "run", lose_messages)
        patched.setattr(host, "FINISH_S_MAX", 0)
        with start(used) as client:
            handle = client.submit(
                "walk_in", {"email": BOB, "fee": 1}, key="open", deadline_ms=90_000
            )
            until(lambda: paid)
            assert not is_decided or handle.outcome().committed
            client.deployment.stop()
            client._close_and_log(0)
    assert lock_rows() == (caution is Caution.ALONE)
    with start(used, CentsTill()) as client:
        assert client.lookup(key="open").applied().answer(WAIT_S).committed
    assert state_of(used, "till") == {"cents": 2_090}
    clinic.assert_audit_passes(place_at(used), app_with(CentsTill()))


@pytest.mark.parametrize("data", [on_postgres("postgres")], indirect=True)
def test_a_copy_to_another_engine_remembers_the_migrations(used, tmp_path) -> None:
    start(used, till_with(add_suffix)).close()
    copy = place_at(tmp_path / "copy")
    copy_deployment(place_at(used), copy, clinic.app, lambda _: None)
    assert applied_migrations(copy) == applied_migrations(place_at(used)) != {}


def split_name(key, value):
    first, last = value["name"].split()
    return {key: {"first": first, "last": last}, f"by_last/{last}": key}


def test_the_bench_runs_the_migrations_in_order_from_any_version() -> None:
    bench = ServiceBench(till_with(lambda k, v: {k: {"name": v}} if v else {}, split_name))
    bench.migrate({"a": "Ann Lee", "b": None})
    expected = {"a": {"first": "Ann", "last": "Lee"}, "by_last/Lee": "a"}
    assert dict(bench.state) == expected
    bench.migrate({"a": {"name": "Ann Lee"}}, applied=1)
    assert dict(bench.state) == expected


@pytest.mark.parametrize(
    ("migration", "problem"),
    [
        (lambda key, value: {key: 1 / value}, "failed on the key 'b': ZeroDivisionError"),
        (lambda key, value: sys.exit(1), "failed on the key 'a': SystemExit"),
        (lambda key, value: None, "for the key 'a', NoneType instead of a dict"),
        (lambda key, value: {key: object()}, "for the key 'a', an entry that cannot be stored"),
        (lambda key, value: {value: key}, "a key of the state must be text"),
        (
            lambda key, value: {"c": value},
            "two entries for the key 'c', one from 'a' and one from 'b'",
        ),
    ],
)
def test_a_wrong_migration_names_the_key_and_its_own_line(migration, problem) -> None:
    with pytest.raises(DefiniteError, match=f"{problem}.*test_state_migrations.py"):
        ServiceBench(till_with(migration)).migrate({"a": 1, "b": 0})


async def asynchronous(key, value): ...


@pytest.mark.parametrize(
    ("base", "migrations", "problem"),
    [
        (clinic.Till, to_cents, "must be a list"),
        (clinic.Till, [to_cents, lambda value: value], r"state_migrations\[1\]"),
        (clinic.Till, [asynchronous], "must be a plain"),
        (SqlService, [to_cents], "cannot change a SqlService's tables"),
    ],
)
def test_wrong_definitions_are_refused(base, migrations, problem) -> None:
    wrong = type("Wrong", (base,), {"name": "wrong", "state_migrations": migrations})
    with pytest.raises(DefiniteError, match=f"E_SERVICE_DEFINITION: .*{problem}"):
        wrong()
