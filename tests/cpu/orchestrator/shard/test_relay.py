"""`tx.start` and `tx.signal`: exactly once if the parent commits, and never otherwise."""

from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from raytx import App, Tx
from raytx.admin.audit.sends import LinkedTransactions, broken_links
from raytx.definitions.definition import decode_plain
from raytx.orchestrator.transaction_log.reader import StoredRecord
from raytx.testing import given
from raytx.wire.messages import ActKind, FlowWait, Parent, Tick
from raytx.wire.records import Begun, Decision, FlowRecords, Signalled, Staged, Woken
from simulation import club
from simulation.club import MONTH, Answer, Entry, Membership, answer, booking, ledger, seats
from simulation.club_cluster import driven, in_ms
from simulation.engine.checks.starts import repeated_effects
from simulation.engine.checks.waits import wrong_events
from simulation.starting_apps import ADA, app_of

NEW_YEAR = datetime(2030, 1, 1, tzinfo=UTC)


series = App(services=[ledger, seats], flows=club.app.flows)


async def start_booking(tx: Tx, entry: Entry) -> None:
    tx.start(booking, ADA, key="child", at=tx.now + MONTH if entry.amount == 2 else None)
    await tx.step(seats.prepare_hold, entry)


booker = app_of(start_booking)


def test_a_series_runs_for_the_stated_time() -> None:
    scenario = given(series, now=NEW_YEAR, shards=2).submitted("renewal", Membership(member="ada"))
    ended = scenario.lasting(timedelta(days=365)).expect("COMMITTED", start="DONE")
    assert ended.started == [f"ada/{month}" for month in range(1, 14)]
    assert ended.stored("ledger") == {"total": 13} | {f"ada/{month}": 1 for month in range(13)}
    assert ended.value("ada/12").date() == (NEW_YEAR + 12 * MONTH).date()
    assert ended.outcome("ada/13") == "WAITING"


def test_a_scenario_without_a_stated_time_ends_although_its_series_does_not() -> None:
    async def again(tx: Tx, entry: Entry) -> None:
        tx.start("parent", Entry(name="", amount=entry.amount + 1), key=str(entry.amount))

    ended = given(app_of(again)).submitted("parent", ADA).run()
    assert [ended.outcome(key) for key in ended.started] == [*["COMMITTED"] * 3, "WAITING"]


def test_an_aborted_link_has_no_successor() -> None:
    first = Membership(member="ada", broke_in=2)
    ended = given(series).submitted("renewal", first).lasting(12 * MONTH).run()
    assert ended.started == ["ada/1", "ada/2"]
    ended.expect("ada/2", "ABORTED", "NEGATIVE")


@pytest.mark.parametrize("is_started", [False, True])
def test_cancelling_the_next_key_ends_a_series(is_started: bool) -> None:
    with driven(series) as cluster:
        if not is_started:
            cluster.cancel("ada/1")
        cluster.submit("renewal", Membership(member="ada"), "ada/0")
        cluster.run_for()
        cluster.cancel("ada/1")
        cluster.check()
        assert cluster.stored("ada/1").decided.code == "E_CANCELLED"
        assert cluster.stores.read_state("ledger") == {"ada/0": 1, "total": 1}


@pytest.mark.parametrize("on_disk", [False, True])
def test_a_delayed_saga_uses_no_memory_and_its_deadline_begins_when_it_wakes(on_disk) -> None:
    with driven(booker, on_disk=on_disk) as cluster:
        cluster.submit("parent", Entry(name="bob", amount=2), "parent")
        cluster.run_for()
        assert not any(cluster.roles[role].open for role in cluster.shard_roles)
        cluster.restart(after=MONTH - timedelta(minutes=1))
        assert cluster.stored("child").flow.wait is not None
        cluster.freeze(cluster.roles["ledger"])
        cluster.jump(timedelta(days=3))
        assert cluster.stored("child").decided is None
        cluster.restart(after=timedelta(seconds=10))
        cluster.check()
        assert cluster.stores.read_state("ledger") == {"ada": 1, "total": 1}


def test_a_delayed_saga_outlasts_an_outage_and_can_be_cancelled() -> None:
    for code in ("", "E_CANCELLED"):
        with driven(booker) as cluster:
            cluster.submit("parent", Entry(name="bob", amount=2), "parent")
            cluster.run_for()
            cluster.freeze(cluster.roles["ledger"], 40_000)
            cluster.cancel("child") if code else cluster.jump(MONTH)
            cluster.check()
            assert cluster.stored("child").decided.code == code


@pytest.mark.parametrize("on_disk", [False, True])
def test_a_saga_that_slept_beyond_the_retention_period_keeps_its_results(on_disk: bool) -> None:
    async def run(tx: Tx, _: Entry) -> None:
        tx.start(booking, ADA, key="child", at=tx.now + timedelta(seconds=8))

    with driven(app_of(run), on_disk=on_disk, retention_ms=5_000, shards=1) as cluster:
        cluster.submit("parent", ADA, "parent")
        cluster.run_for(11_000)
        cluster.run_as(cluster.client, cluster.client.look_up, "child")
        cluster.run_for(100)
        outcome = cluster.answers[-1].outcome
        results = {one.step: decode_plain(one.result) for one in outcome.results}
        assert results == dict.fromkeys(("hold", "add"), ADA.model_dump())
        cluster.check()


def test_the_ledgers_supply_delayed_results_that_are_too_large_for_the_log(monkeypatch) -> None:
    async def run(tx: Tx, _: Entry) -> None:
        tx.start(booking, ADA, key="child", at=tx.now + timedelta(seconds=1))

    monkeypatch.setattr("raytx.orchestrator.core.sagas.driver.FLOW_BYTES_MAX", 10)
    with driven(app_of(run)) as cluster:
        cluster.submit("parent", ADA, "parent")
        cluster.run_for()
        cluster.run_as(cluster.client, cluster.client.look_up, "child")
        cluster.run_for(100)
        assert cluster.stored("child").decided.flow is None
        assert [one.step for one in cluster.answers[-1].outcome.results] == ["hold", "add"]


def test_the_same_input_joins_and_another_input_parks_the_step() -> None:
    scenario = given(booker).submitted("parent", ADA, after=timedelta(seconds=1))
    ended = scenario.submitted("booking", ADA, key="child").expect("COMMITTED", start="DONE")
    assert ended.started == []
    assert ended.stored("ledger")["ada"] == 1
    with pytest.raises(AssertionError, match="E_KEY_CONFLICT: the key is bound to transaction"):
        scenario.submitted("booking", Entry(name="eve"), key="child").run()


@pytest.mark.parametrize("on_disk", [False, True])
def test_a_child_whose_key_has_expired_is_not_started_again(on_disk: bool) -> None:
    async def run(tx: Tx, _: Entry) -> None:
        await tx.sleep(timedelta(seconds=1))
        tx.start(booking, ADA, key="child")
        tx.start("rsvp", ADA, key="held up")

    with driven(app_of(run), on_disk=on_disk, retention_ms=5_000) as cluster:
        cluster.pause("rsvp")
        cluster.submit("parent", ADA, "parent")
        cluster.run_for(30_000)
        assert cluster.stores.read_state("ledger")["ada"] == 1
        assert cluster.stored("child") is None
        cluster.restart()
        cluster.pause("rsvp", ActKind.RESUME)
        cluster.check()
        assert cluster.stores.read_state("ledger")["ada"] == 1


def test_a_signal_waits_for_the_flow_that_the_same_commit_starts() -> None:
    async def run(tx: Tx, _: Entry) -> None:
        for name in "abc":
            tx.signal(answer, {"accepted": True}, key="party", item=name)
        tx.start("party", ADA, key="party")

    ended = given(app_of(run), shards=2).submitted("parent", ADA).expect("COMMITTED", signal="DONE")
    assert sorted(ended.value("party")) == ["a", "b", "c"]


@pytest.mark.parametrize("code", ["E_CANCELLED", "NEGATIVE"])
def test_a_start_on_an_aborted_key_stays_parked_after_the_key_has_expired(code: str) -> None:
    child = Entry(name="ada", amount=-1 if code == "NEGATIVE" else 1)

    async def run(tx: Tx, _: Entry) -> None:
        tx.start(booking, child, key="child")

    with driven(app_of(run), retention_ms=2_000) as cluster:
        cluster.submit("booking", child, "child") if child.amount < 0 else cluster.cancel("child")
        cluster.run_for(200)
        cluster.submit("parent", ADA, "parent")
        cluster.run_for(30_000)
        assert cluster.stored("child") is None
        cluster.restart()
        cluster.run_for(30_000)
        (parked,) = cluster.stored("parent").parked
        assert parked.step == "start"
        assert parked.code == "E_KEY_ABORTED"
        assert parked.message.endswith(f"which has aborted with {code}")
        cluster.check()
        assert [one.origin for one in cluster.begun("booking") if one.origin] == []


def test_a_start_has_happened_even_if_its_child_is_refused_at_once() -> None:
    async def run(tx: Tx, _: Entry) -> None:
        tx.start(booking, Entry(name="ada", amount=-1), key="child")

    ended = given(app_of(run)).submitted("parent", ADA).expect("COMMITTED", start="DONE")
    ended.expect("child", "ABORTED", "NEGATIVE")


@pytest.mark.parametrize("item", ["", "same"])
def test_an_equal_signal_from_another_step_is_not_taken_for_a_repeat(item: str) -> None:
    async def run(tx: Tx, _: Entry) -> None:
        tx.signal(answer, {"accepted": True}, key="party", item=item)

    scenario = given(app_of(run)).submitted("party", ADA, key="party")
    for key, after in ("a", 1), ("b", 2):
        scenario = scenario.submitted("parent", ADA, key=key, after=timedelta(seconds=after))
    ended = scenario.run()
    ended.expect("a", "COMMITTED", signal="DONE")
    ended.expect("b", "COMMITTED", signal="E_EVENT_CONFLICT")


def test_a_signal_that_comes_too_late_needs_an_operator() -> None:
    scenario = given(series).submitted("party", ADA, key="party ada")
    ended = scenario.submitted("rsvp", Entry(name="ada+b"), key="b", after=MONTH / 10).run()
    ended.expect("b", "COMMITTED", signal="E_TOO_LATE")


def test_an_event_can_be_sent_to_a_started_flow() -> None:
    scenario = given(series).submitted("enrolment", Entry(name="ada", amount=2))
    ended = scenario.signalled("withdrawn", {"reason": "ill"}, key="party ada", early=True).run()
    ended.expect("party ada", "ABORTED", "WITHDRAWN")


async def fan_out(tx: Tx, entry: Entry) -> None:
    for number in range(3 if entry.amount else 0):
        child = Entry(name=f"{entry.name}.{number}", amount=entry.amount - 1)
        tx.start("parent", child, key=child.name)


@pytest.mark.parametrize(("open_max", "parents", "depth"), [(1, 3, 2), (8, 100, 1)])
def test_parents_never_fill_the_places_of_their_children(open_max, parents, depth) -> None:
    with driven(app_of(fan_out), open_max=open_max, wait_ms=300_000) as cluster:
        for number in range(parents):
            cluster.submit("parent", Entry(name=str(number), amount=depth), str(number))
            cluster.run_for(100 if open_max == 1 else 1)
        cluster.check()
        roots = sum(one.origin is None for one in cluster.begun("parent"))
        assert roots > parents // 2
        assert len(cluster.begun("parent")) == roots * sum(3**n for n in range(depth + 1))


def test_parents_of_a_paused_saga_hold_up_only_their_own_saga() -> None:
    async def run(tx: Tx, entry: Entry) -> None:
        tx.start(booking, entry, key=f"child {entry.name}")

    with driven(app_of(run), open_max=4, shards=1) as cluster:
        cluster.pause("booking")
        for number in range(20):
            cluster.submit("parent", Entry(name=str(number)), str(number))
            cluster.run_for(50)
        core = cluster.roles["shard-0"].core
        assert core.overloaded == {
            "parent": "16 transactions of parent are waiting to start others"
        }
        assert "E_PAUSED" not in cluster.roles["shard-0"].actor._meter.refusals
        assert "is paused by operator" in cluster.stored("0").waits[0].message
        cluster.submit("renewal", Membership(member="ada"), "ada/0")
        cluster.run_for()
        assert cluster.stored("ada/1") is not None
        cluster.pause("booking", ActKind.RESUME)
        cluster.check()
        assert len(cluster.begun("booking")) == len(cluster.begun("parent")) >= 16


@pytest.mark.parametrize(
    ("call", "problem"),
    [
        (lambda tx: tx.start("nothing", ADA, key="k"), "'nothing' is not in the app's flows"),
        (lambda tx: tx.start(fan_out, ADA, key="k"), "`flow` must be a Flow, a Saga or the name"),
        (lambda tx: tx.start(booking, {"amount": 1}, key="k"), "booking: name: Field required"),
        (lambda tx: tx.start(booking, ADA, key=""), "key: must be 1 to 256 bytes"),
        (lambda tx: tx.start("parent", ADA, key="own"), "this transaction's own key"),
        (lambda tx: tx.start(booking, ADA, key="k", at=tx.now.date()), "`at` must be a datetime"),
        (lambda tx: tx.start(booking, ADA, key="k", at=tx.now + 14 * MONTH), "than 400 days away"),
        (lambda tx: tx.start(booking, ADA, key="k", at=tx.now + 14 * MONTH), "; tx.now is 20"),
        (lambda tx: tx.signal("answer", {}, key="k"), "`event` must be an Event"),
        (lambda tx: tx.signal(answer, {}, key="k"), "event answer: accepted: Field required"),
        (lambda tx: tx.signal(answer, Answer(accepted=True), key="k", item=1), "item must be text"),
    ],
)
def test_a_wrong_argument_aborts_the_parent_and_names_its_line(call, problem: str) -> None:
    async def run(tx: Tx, _: Entry) -> None:
        tx.start(booking, ADA, key="never")
        call(tx)

    with driven(app_of(run)) as cluster:
        cluster.submit("parent", ADA, "own")
        cluster.check()
        decided = cluster.stored("own").decided
        assert decided.code == "E_FLOW_FAILED"
        assert cluster.stored("never") is None
        # The message ends with the line of the call, which contains the expected text too.
        explanation, location, _ = decided.message.partition("test_relay.py, line")
        assert problem in explanation
        assert location


def test_the_simulator_finds_an_event_that_is_taken_twice_or_out_of_order() -> None:
    def wrong(*later) -> list[str]:
        events = [Signalled("t", "answer", item, body=b"", sender="", at_ms=0) for item in "ab"]
        records = [
            Begun(
                "t",
                key="",
                fingerprint=b"",
                flow="",
                version=1,
                input=b"",
                began_ms=0,
                deadline_ms=0,
                duration_ms=0,
                is_flow=True,
            ),
            *events,
            *later,
        ]
        return list(wrong_events([StoredRecord(0, 0, one) for one in records], []))

    def stage(*items: str, wait: FlowWait | None = None) -> Staged:
        return Staged(
            "t",
            number=0,
            at_ms=0,
            answers=[],
            steps=[],
            wait=wait,
            taken=[("answer", item) for item in items],
        )

    assert wrong(stage("a", "b")) == []
    assert "twice, or before an older event" in wrong(stage("a", "a"))[0]
    assert "twice, or before an older event" in wrong(stage("b"))[0]
    receive = stage(wait=FlowWait("answer", item="", since_ms=0, until_ms=5, any_of=("answer",)))
    assert "without an event" in wrong(receive, Woken("t", 0, 5))[0]
    drained = stage("a", "b", wait=receive.wait), Woken("t", 0, 5)
    assert wrong(*drained) == []
    assert (
        "found its inbox empty"
        in wrong(*drained, Signalled("t", "answer", "c", body=b"", sender="", at_ms=6))[0]
    )


def test_the_audit_finds_each_kind_of_broken_link() -> None:
    with driven(booker) as cluster:
        cluster.submit("parent", ADA, "parent")
        cluster.check()
        parent = cluster.stored("parent")
        child = cluster.stored("child")

    def problems(*stored) -> str:
        by_id = {one.begun.transaction: one for one in stored}
        return "; ".join(text for one in stored for text in broken_links(one, by_id.get, ""))

    aborted = replace(parent, decided=replace(parent.decided, decision=Decision.ABORT))
    twin = replace(child, begun=replace(child.begun, transaction="f" * 32))
    assert problems(parent, child) == ""
    assert "which is not in the log" in problems(parent)
    assert "which is not in the log" in problems(child)
    assert "never took effect" in problems(replace(parent, flow=FlowRecords()))
    assert "which has not committed" in problems(aborted, child)
    assert "as its target" in problems(parent, child, twin)
    assert "has another key" in problems(parent, replace(child, begun=replace(child.begun, key="")))


def test_the_audit_loads_linked_transactions_in_chunks() -> None:
    with driven(booker) as cluster:
        cluster.submit("parent", ADA, "parent")
        cluster.check()
        parent = cluster.stored("parent")
        child = cluster.stored("child")
    chunks = []
    linked = LinkedTransactions(lambda ids: chunks.append(ids) or [child], [parent, child])
    assert linked.find(child.begun.transaction) is child
    assert linked.find(parent.begun.transaction) is None
    assert len(chunks) == 1


def test_the_simulator_finds_repeated_and_early_starts() -> None:
    def begun(txn: str, **fields) -> Begun:
        return Begun(
            txn,
            key="",
            fingerprint=b"",
            flow="",
            version=1,
            input=b"",
            began_ms=0,
            deadline_ms=0,
            duration_ms=0,
            **fields,
        )

    for origin, text in (Parent("p", "start"), "2 times"), (Tick("nightly", 5), "repeats a tick"):
        assert text in next(repeated_effects([begun(txn, origin=origin) for txn in "ab"]))
    early = [begun("a", start_ms=in_ms(NEW_YEAR)), Woken("a", 0, in_ms(NEW_YEAR) - 1)]
    assert list(repeated_effects(early)) == ["a woke before its start time"]
