"""`Operator.forget` erases every trace of a transaction's content, and survives crashes."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import typing
from contextlib import closing

import msgspec
import pytest
from typer.testing import CliRunner

from needs import on_postgres
from polling import WAIT_S, until
from raytx import (
    App,
    DefiniteError,
    IndefiniteError,
    MissingResultsError,
    Operator,
    TransactionQuery,
    connect,
)
from raytx.admin.data.forget import Erasure
from raytx.admin.timeline.history import timeline
from raytx.cli.main import cli
from raytx.orchestrator.transaction_log import erasures
from raytx.storage.postgres.reader_pool import borrowed
from raytx.storage.postgres.tables import PostgresTables
from raytx.storage.sqlite.tables import SqliteTables
from raytx.storage.tables import StoreError
from raytx.wire.erasure import REPLACEMENTS
from raytx.wire.records import Record
from stored_data import clinic
from stored_data.clinic import ANN, BOB, answered, asleep, assert_audit_passes, settle, visit
from stored_data.erasing import OF_ANN, forget, on_sqlite, places_of
from unit.serve.api import caller


def history(client, email: str) -> None:
    """Leave committed and aborted sagas and flows, one of which spans many database pages."""
    visit(client, email, key=f"walk {email[:3]}", notes=f"{email} " * 2_000)
    visit(client, email, key=f"refused {email[:3]}", fee=-1)
    answered(client, asleep(client, email, f"yes {email[:3]}"), email)
    answered(client, asleep(client, email, f"no {email[:3]}"), email, "no")
    cancelled = asleep(client, email).transaction
    Operator(client).cancel([cancelled], who="desk", reason=f"{email} has called")
    until(lambda: not client.transactions(TransactionQuery(state="open")).answer())


def test_no_trace_remains_and_keys_keep_their_outcomes(client, data) -> None:
    history(client, ANN)
    history(client, BOB)
    assert forget(client, dry_run=True) == [("dry_run", "")] * 5
    assert places_of(ANN, data)
    assert forget(client, reason="ticket 7") == [("done", "")] * 5
    assert places_of(ANN, data) == []
    assert_audit_passes(client.deployment.place)

    again = visit(client, ANN, key="walk ann", notes=f"{ANN} " * 2_000)
    flow = client.submit(clinic.booking, {"email": ANN}, key="yes ann").outcome()
    for outcome in (again, flow):
        assert outcome.committed is True
        assert outcome.has_results is False
        with pytest.raises(MissingResultsError, match="erased"):
            _ = outcome.value
    refused = visit(client, ANN, key="refused ann", fee=-1)
    assert refused.code == "NO_ROOM"
    assert refused.message == "[erased]"
    with pytest.raises(DefiniteError, match="E_KEY_CONFLICT"):
        visit(client, ANN, key="walk ann")
    with pytest.raises(DefiniteError, match="E_TOO_LATE"):
        client.signal(clinic.answer, {"text": ANN}, key="yes ann", item=ANN).answer()
    assert places_of(ANN, data) == []
    assert client.lookup(key="yes bob").outcome().value == {"text": f"booked for {BOB}"}
    assert len(client.transactions().answer()) == 10
    acts = [one.act for one in Operator(client).acts() if one.act.kind.name == "FORGET"]
    assert [(one.who, one.reason) for one in acts] == [("dpo", "ticket 7")] * 5
    assert forget(client, ["walk ann"]) == [("done", "")]
    assert len(Operator(client).acts()) == 7


@pytest.mark.parametrize("data", [on_postgres("postgres")], indirect=True)
@pytest.mark.parametrize("others", [[], [BOB]], ids=["emptied", "shared"])
def test_the_statistics_of_postgres_keep_no_sample(client, data, others) -> None:
    for email in (ANN, *others):
        history(client, email)
        visit(client, email, "register")
    with borrowed(client.deployment.place.url) as connection:

        def samples() -> list[tuple[str, str]]:
            return connection.rows(
                "SELECT tablename::text, attname::text FROM pg_stats "
                "WHERE schemaname = current_schema() "
                "AND concat(most_common_vals::text, histogram_bounds::text) ~ ?",
                [f"{ANN}|{ANN.encode().hex()}"],
            )

        connection.script("ANALYZE")
        assert {"label", "data", "request"} <= {column for _, column in samples()}
        visit(client, ANN, "remove")
        settle(client)
        forget(client)
        assert samples() == []
    assert_audit_passes(client.deployment.place)


@on_sqlite
@pytest.mark.parametrize("action", ["cancel", "retry", "forget"])
def test_an_empty_filter_beside_another_one_selects_nothing(client, data, action) -> None:
    sleeper = asleep(client, ANN)
    empty = [(name, "") for name in ("key", "business_key", "flow", "service", "code", "state")]
    for name, value in [*empty, ("labels", {}), ("labels", {"patient": ""})]:
        query = TransactionQuery(sleeping=True, **{name: value})
        with pytest.raises(DefiniteError, match="must not be empty") as caught:
            getattr(Operator(client), action)(query, who="script")
        assert caught.value.field == name
    assert sleeper.waiting().answer(WAIT_S) is not None


@on_sqlite
def test_the_http_api_still_reports_an_erased_outcome(client, data) -> None:
    history(client, ANN)
    forget(client)

    async def look_up(transaction: str) -> str:
        async with caller(client) as api:
            response = await api.get(f"/v1/transactions/{transaction}")
        assert (response.status_code, ANN in response.text) == (200, False), response.text
        return response.json()["status"]

    statuses = [asyncio.run(look_up(one.transaction)) for one in client.transactions().answer()]
    assert sorted(statuses) == ["ABORTED"] * 3 + ["COMMITTED"] * 2


def test_an_open_transaction_is_refused_and_can_still_commit(client, data) -> None:
    visit(client, ANN)
    handle = asleep(client, ANN)
    settle(client)
    assert forget(client) == [("refused", "E_STILL_OPEN"), ("done", "")]
    assert answered(client, handle, ANN).value == {"text": f"booked for {ANN}"}
    until(lambda: forget(client) == [("done", "")])
    assert places_of(ANN, data) == []


def test_a_flow_names_the_transactions_that_it_has_passed_data_to(client, data) -> None:
    sleeper = asleep(client, BOB, "of bob")
    parent = visit(client, ANN, "refer", notes="of bob").transaction
    sleeper.applied().answer(WAIT_S)
    child = client.lookup(key="referred").applied().answer(WAIT_S).transaction
    settle(client)
    (result,) = Operator(client).forget(OF_ANN, who="dpo")
    assert result.message.endswith(" ".join(sorted([sleeper.transaction, child])))
    assert_audit_passes(client.deployment.place)
    assert ANN not in repr(timeline(client.deployment.place.path, clinic.app, parent))
    assert forget(client, [sleeper.transaction, child]) == [("done", "")] * 2
    assert places_of(ANN, data) == []
    assert_audit_passes(client.deployment.place)


def test_a_transaction_names_the_flows_that_it_has_received_data_from(client, data) -> None:
    sleeper = asleep(client, BOB, "of bob")
    parent = visit(client, ANN, "refer", notes="of bob").transaction
    sleeper.applied().answer(WAIT_S)
    client.lookup(key="referred").applied().answer(WAIT_S)
    settle(client)
    results = Operator(client).forget(TransactionQuery(labels={"patient": BOB}), who="dpo")
    # The parent has its own copy of the child's input and of the event.
    assert places_of(BOB, data)
    assert [one.message.endswith(parent) for one in results] == [True, True]
    forget(client, [parent])
    assert places_of(BOB, data) == []


def test_a_refused_signal_does_not_copy_the_abort_message_of_its_target(client, data) -> None:
    answered(client, asleep(client, ANN, "declined"), ANN, "no")
    visit(client, BOB, "refer", key="late", notes="declined")

    def parked_steps() -> list:
        with clinic.read_log(client.deployment.place) as log:
            return log.load(["late"], [])[0].parked

    parked = until(parked_steps)
    assert "already aborted with DECLINED" in parked[0].message
    until(lambda: forget(client) == [("done", "")])
    assert places_of(ANN, data) == []


def test_more_transactions_than_a_page_or_a_write_holds_are_erased(client, data) -> None:
    count = 2 * erasures.TRANSACTIONS_MAX + 1
    for handle in [client.submit("walk_in", {"email": ANN, "fee": -1}) for _ in range(count)]:
        handle.outcome()
    settle(client)
    assert forget(client) == [("done", "")] * count
    assert places_of(ANN, data) == []


@on_sqlite
def test_state_that_a_transaction_has_deleted_leaves_no_trace_either(client, data) -> None:
    visit(client, ANN, "register", notes="allergic " * 3_000)
    visit(client, ANN, "remove")
    settle(client)
    forget(client, compact=False)
    assert places_of("allergic", data)
    assert forget(client) == []
    assert places_of("allergic", data) == places_of(ANN, data) == []


@pytest.mark.parametrize("is_durable", [False, True])
def test_an_erasure_finishes_by_itself_after_a_crash_at_every_write(
    client, data, monkeypatch, is_durable
) -> None:
    tables = PostgresTables if "://" in data else SqliteTables
    rewrite = tables.rewrite
    crashed = set()

    def crash_once(self, statements, meta):
        write = self.name, tuple(meta)
        if write in crashed or is_durable:
            rewrite(self, statements, meta)
        if write not in crashed:
            crashed.add(write)
            raise StoreError("a simulated crash")

    answered(client, asleep(client, ANN), ANN)
    settle(client)
    monkeypatch.setattr(tables, "rewrite", crash_once)
    assert forget(client) == [("done", "")]
    assert len(crashed) >= 6
    assert places_of(ANN, data) == []
    assert len(Operator(client).acts()) == 1
    assert_audit_passes(client.deployment.place)


@on_sqlite
def test_a_blocked_erasure_says_why_and_finishes_after_a_restart(data, monkeypatch) -> None:
    # Shorten only the wait for the erasure, because `timeout_s` also limits each call to the log.
    monkeypatch.setattr(
        "raytx.admin.operator.Erasure", lambda call, _, progress: Erasure(call, 0.5, progress)
    )
    with connect(data, app=clinic.app, in_process=True) as client:
        visit(client, ANN)
        settle(client)
        reader = client.deployment.place.read_service("rooms")
        with pytest.raises(IndefiniteError, match=r"E_PENDING.*'rooms'.*reading an old snapshot"):
            forget(client)
        assert visit(client, BOB).committed
    with closing(reader), connect(data, app=clinic.app, in_process=True) as client:
        assert places_of(ANN, data)
        reader.close()
        until(lambda: not places_of(ANN, data))


def test_the_ledger_of_a_service_that_was_removed_is_erased_too(data) -> None:
    with connect(data, app=clinic.app, in_process=True) as client:
        answered(client, asleep(client, ANN), ANN)
        settle(client)
    smaller = App(services=[clinic.rooms, clinic.till], flows=[clinic.walk_in])
    with connect(data, app=smaller, in_process=True) as client:
        assert forget(client) == [("done", "")]
        assert places_of(ANN, data) == []


@on_sqlite
@pytest.mark.parametrize(
    ("selection", "reason", "problem"),
    [
        (TransactionQuery(), "", "selection: give labels"),
        (TransactionQuery(labels={}, key=""), "", "selection: give labels"),
        (TransactionQuery(labels={}, state="committed"), "", "labels: must not be empty"),
        (TransactionQuery(business_key="", state="committed"), "", "business_key: must not be"),
        ("abc", "", "selection: must be a list"),
        (OF_ANN, f"<{ANN.upper()}> asked", "reason: it is stored"),
    ],
)
def test_a_dangerous_request_is_refused(client, selection, reason, problem) -> None:
    with pytest.raises(DefiniteError, match=problem):
        forget(client, selection, reason=reason)


@on_sqlite
@pytest.mark.parametrize(
    ("empty", "field"),
    [
        (["--key", ""], "key"),
        (["--flow", ""], "saga"),
        (["--state", ""], "state"),
        (["--label", "patient="], "labels: patient"),
    ],
)
def test_an_unset_shell_variable_does_not_widen_an_erasure(client, data, empty, field) -> None:
    visit(client, BOB)
    settle(client)
    ran = CliRunner().invoke(cli, ["forget", *empty, "--since", "1d", "--data", data, "--yes"])
    assert places_of(BOB, data)
    assert ran.exit_code == 2
    assert f"{field}: must not be empty" in ran.stderr


@on_sqlite
def test_the_command_exits_with_1_for_an_open_match_and_show_still_works(client, data) -> None:
    ended = answered(client, asleep(client, ANN), ANN).transaction
    asleep(client, ANN)
    settle(client)
    command = ["forget", "--label", f"patient={ANN}", "--data", data, "--json"]
    assert CliRunner().invoke(cli, command, input="n\n").exit_code == 2
    ran = CliRunner().invoke(cli, [*command, "--yes"])
    assert ran.exit_code == 1
    assert json.loads(ran.stdout)["counts"] == {"refused": 1, "done": 1}
    shown = CliRunner().invoke(
        cli, ["show", ended, "--data", data, "--app", "stored_data.clinic:app"]
    )
    assert shown.exit_code == 0
    assert "[erased]" in shown.stdout
    assert ANN not in shown.stdout


@pytest.mark.parametrize("action", ["forget", "cancel", "retry"])
def test_a_misspelt_label_name_is_an_error(client, data, action) -> None:
    asleep(client, ANN)
    ran = CliRunner().invoke(cli, [action, "--label", f"pateint={ANN}", "--data", data, "--yes"])
    assert ran.exit_code == 2
    assert ran.stdout == ""
    assert "label named 'pateint'; did you mean patient?" in ran.stderr


@on_sqlite
def test_the_list_points_out_a_misspelt_label_name(client, data) -> None:
    visit(client, ANN)
    ran = CliRunner().invoke(cli, ["list", "--label", f"email={ANN}", "--data", data])
    assert ran.exit_code == 0
    assert "label named 'email'; there are patient" in ran.stderr


def test_an_erasure_can_be_repeated_after_the_last_label_of_its_name_is_gone(client) -> None:
    visit(client, ANN)
    settle(client)
    assert forget(client) == [("done", "")]
    assert forget(client) == []
    with pytest.raises(DefiniteError, match="'Patient'; did you mean patient"):
        forget(client, TransactionQuery(labels={"Patient": ANN}))


@on_sqlite
def test_a_label_that_the_app_no_longer_sets_is_still_known(data) -> None:
    with connect(data, app=clinic.app, in_process=True) as client:
        visit(client, BOB)
    unlabelled = dataclasses.replace(clinic.walk_in, labels=None)
    app = App(services=[clinic.rooms, clinic.till], flows=[unlabelled])
    with connect(data, app=app, in_process=True) as client:
        assert forget(client) == []


@on_sqlite
def test_only_stored_labels_count_if_the_app_cannot_be_imported(data) -> None:
    command = ["forget", "--data", data, "--yes", "--label"]
    app = App(services=[clinic.rooms, clinic.till], flows=[clinic.walk_in])
    with connect(data, app=app, in_process=True) as client:
        visit(client, ANN)
        settle(client)
        names = ("pateint", "patient", "patient")
        ran = [CliRunner().invoke(cli, [*command, f"{name}={ANN}"]) for name in names]
    assert [one.exit_code for one in ran] == [2, 0, 0]


@on_sqlite
def test_a_script_that_cannot_confirm_is_told_to_pass_yes(client, data) -> None:
    visit(client, ANN)
    ran = CliRunner().invoke(cli, ["forget", "--label", f"patient={ANN}", "--data", data], input="")
    assert ran.exit_code == 2
    assert "nothing was changed" in ran.stderr
    assert "--yes" in ran.stderr
    assert client.transactions(OF_ANN).answer()


# The text and binary fields of records that an erasure keeps, because they hold no input.
KEPT = {
    *("transaction", "key", "fingerprint", "flow", "traceparent", "outline", "commits", "code"),
    *("name", "step", "service", "operation", "abandoned", "released", "event", "who"),
    *("any_of", "schedule", "target", "relies_on", "lane", "undone", "unsettled", "stale_at"),
    # These are derived from keys, and from the names of sagas and fields.
    *("identity", "receipt_name", "parent_name", "doubted_sagas", "served", "marks"),
    # These are digests of a key and its fingerprint.
    *("caller_identity", "parent_identity", "former_identity", "lasting_key"),
    # The names of flows.
    "cancelled_series",
    # A redrive's fixed words, and the id of its new attempt.
    *("include", "redriven_as"),
    # A fixed word, a step's name, and a step's name with a four-byte digest of its request.
    *("reason_code", "failed_step", "confirmation"),
    # The log removes carried votes from a decision before it stores the record.
    "rows",
}


def unclassified(kind) -> set[str]:
    """Return the fields that can hold text or bytes, and are neither erased nor listed as kept."""
    if kind in (str, bytes):
        return {""}
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        fields = [one for one in msgspec.structs.fields(kind) if one.name not in REPLACEMENTS]
        return {inner or one.name for one in fields for inner in unclassified(one.type)} - KEPT
    return {name for part in typing.get_args(kind) for name in unclassified(part)}


def test_every_field_of_a_record_is_either_erased_or_known_to_be_harmless() -> None:
    assert unclassified(Record) == set()
    assert unclassified(msgspec.defstruct("New", [("comment", list[str] | None)])) == {"comment"}
