"""Tests which code changes a start accepts with open flows, after-abort steps and locks."""

from __future__ import annotations

import sys
from contextlib import closing
from pathlib import Path

import pytest

from raytx.definitions.definition import encode_plain
from raytx.deploy.check import deploy_check
from raytx.deploy.check.app_definitions import definitions_of
from raytx.deploy.check.check_process import check_deploy
from raytx.deploy.check.deploy_check import check_app, unfinished_in
from raytx.deploy.code_copy import CodeCopier
from raytx.errors import DefiniteError, ErrorCode
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.engines import place_at
from raytx.wire.ids import partition_of
from raytx.wire.log_messages import AppendRequest, AppendStatus, EpochRecord, TakeRequest
from raytx.wire.messages import SCHEMA_VERSION
from raytx.wire.records import (
    Decided,
    Decision,
    Ended,
    FlowEnd,
    LoggedStep,
    Parked,
    Record,
    Signalled,
    Woken,
    encode,
)
from raytx.wire.sends import StartStep
from raytx.wire.step_names import OWN_SERVICE
from system.deploy.check.hostel_releases import (
    APP,
    DEARER,
    NEW_VERSION,
    REQUIRED_IN_INPUT,
    Edit,
    Hostel,
    hostel,  # noqa: F401 - a fixture
)
from unit.actors.shop.shop_in_process import RETENTION_MS, START_MS

FLOW = Path(__file__).with_name("hostel_flow.py").read_text()
CHARGE = "    await tx.step(till.prepare_charge, Charge(amount=50 * stay.nights))\n"
COMMENT = ("a stay is paid", "a night is paid")
OTHER_BED = ("door.prepare_key, bed", "door.prepare_key, Bed(number=8)")
LONGER_LETTER = (("    text: str\n", "    text: str\n    subject: str\n"),)
TILL_LOCKS = (
    ("Till(Service)", "Till(SerializableService)"),
    ("prepare_charge", "transact_charge"),
    ("commit_charge", "_commit"),
    ("rollback_charge", "_rollback"),
)
BEDS_COMPENSATE = (
    ("Beds(SerializableService)", "Beds(Service)"),
    ("transact_take", "prepare_take"),
    (
        '    name = "beds"\n',
        (
            '    name = "beds"\n'
            "    def commit_take(self, state: State, request: Stay, result: Bed) -> None: ...\n"
            "    def rollback_take(self, state: State, request: Stay, result: Bed) -> None: ...\n"
        ),
    ),
)
AS_SAGA = (
    "app = App(services, [stay])",
    """
from raytx import Saga
take = Step(name="take", service="beds", request=lambda context: context.input)
key = Step(
    name="key",
    service="door",
    request=lambda context: context.results["take"],
    after=["take"],
    compensation="none",
)
app = App(services, [Saga(name="stay", input=Stay, steps=[take, key, sorry])])
""",
)


@pytest.fixture
def inn(hostel: Hostel) -> Hostel:  # noqa: F811
    hostel.source = FLOW
    return hostel


def store(inn: Hostel, *records: Record) -> None:
    """Append records directly, because a shard would continue their transactions."""
    log = LogStore(inn.place.open_log("run"), "run", RETENTION_MS, clock=lambda: START_MS)
    with closing(log):
        partition = partition_of(records[0].transaction)
        taken = log.take(
            TakeRequest(
                SCHEMA_VERSION,
                shard=0,
                incarnation="test",
                partitions=[partition],
                pid=1,
                deployment_run="run",
            ),
            START_MS,
        )
        sent = [EpochRecord(taken.epochs[0], record) for record in records]
        (reply,) = log.append(
            [AppendRequest(SCHEMA_VERSION, shard=0, incarnation="test", sequence=1, records=sent)],
            START_MS,
        )
    assert {result.status for result in reply.results} == {AppendStatus.STORED}


def approval(transaction: str) -> Signalled:
    return Signalled(
        transaction,
        "review",
        item="",
        body=encode_plain({"approved": True}),
        sender="",
        at_ms=START_MS,
    )


def line_of(text: str) -> int:
    return FLOW[: FLOW.index(text)].count("\n") + 1


HARMFUL: dict[str, list[Edit]] = {
    f"different request for charge (edited_hostel.py, line {line_of(CHARGE)}, in book)": [DEARER],
    "asked for charge.2 at till": [(CHARGE, CHARGE * 2)],
    "asked for a wait for review": [(CHARGE, "")],
    "asked for a wait for check": [('"review"', '"check"')],
    "asked for take at beds": [('"waits"', '"nobody"')],
    "the flow aborted with CLOSED": [(CHARGE, f'{CHARGE}    raise Abort("CLOSED")\n')],
    "the flow returned": [(CHARGE, f"{CHARGE}    return\n")],
    "the flow raised ZeroDivisionError": [("50 *", "1 // 0 *")],
    "'review' is not in the flow's events": [("events=[review]", "events=[]")],
    "no longer has this version. To deploy the new code, keep version 1 in": [NEW_VERSION],
    "this version is now a saga": [AS_SAGA],
    "step 'sorry' was removed": [("steps=[sorry]", "steps=[]")],
    "input cannot be read: room: Field required": [REQUIRED_IN_INPUT],
    "step 'charge' runs till.charge, which the app no longer has": [("_charge", "_take")],
    "result of step 'charge' has the field 'charged', which the new model lacks": [
        ("    charged: int\n", "    cents: int = 0\n")
    ],
    "the handlers of step 'charge' were 'def' and are now 'def with ask'": [
        (
            "    def prepare_charge(self, state: State, request: Charge)",
            (
                "    async def ask_charge(self, request: Charge) -> int: ...\n"
                "    def prepare_charge(self, state: State, request: Charge, answer: int)"
            ),
        )
    ],
}


def test_an_edit_that_would_change_a_sleeper_is_refused(inn: Hostel) -> None:
    _, sleeper = inn.run("ends", "waits")
    for named, edits in HARMFUL.items():
        refusal = inn.refusal(*edits).replace(f"{inn.folder}/", "")
        assert f"open transaction {sleeper} of flow stay version 1: " in refusal
        assert named in refusal
        assert "raytx list --state open --flow stay" in refusal


@pytest.mark.parametrize("is_woken", [False, True])
def test_code_beyond_the_point_that_a_flow_has_reached_may_change(
    inn: Hostel, is_woken: bool
) -> None:
    (sleeper,) = inn.run("waits")
    if is_woken:
        store(inn, approval(sleeper), Woken(sleeper, 1, START_MS + 1))
    inn.check(OTHER_BED, ("days=3", "days=5"), ("Sorry", "Pardon"), *LONGER_LETTER)
    inn.check(("if not verdict.approved", "if verdict.approved"))
    inn.check(("if not verdict.approved", "if 1 / 0"))
    inn.check(*BEDS_COMPENSATE)
    assert "different request for charge" in inn.refusal(DEARER)


def test_a_new_field_is_refused_only_if_a_sent_request_sets_it(inn: Hostel) -> None:
    inn.run("waits", "ends", lost="door")
    added = ("(BaseModel):\n", "(BaseModel):\n    tip: int = 0\n")
    inn.check(added)
    assert "in book): field 'amount' differs" in inn.refusal(added, DEARER)
    assert "field 'tip' differs" in inn.refusal(added, ("Charge(amount", "Charge(tip=1, amount"))


def test_a_stored_event_must_remain_readable(inn: Hostel) -> None:
    (sleeper,) = inn.run("waits")
    required = ("    approved: bool\n", "    approved: bool\n    reason: str\n")
    inn.check(required)
    store(inn, approval(sleeper))
    inn.check(("    approved: bool\n", "    approved: bool\n    reason: str = ''\n"))
    assert "event 'review' cannot be read: reason: Field required" in inn.refusal(required)
    renamed = ("    approved: bool\n", "    accepted: bool = False\n")
    assert "event 'review' has the field 'approved', which the new" in inn.refusal(renamed)


def test_a_flow_is_replayed_past_its_locking_steps(inn: Hostel) -> None:
    inn.run("ends", lost="door")
    inn.check(("Welcome", "Goodbye"))
    assert "different request for key" in inn.refusal(OTHER_BED)
    other = ("transact_take, stay", "transact_take, Stay(guest='other')")
    assert "different request for take" in inn.refusal(other)


def test_a_decided_flows_function_may_change_but_its_performs_may_not(inn: Hostel) -> None:
    inn.run("ends", lost="mail")
    inn.check(DEARER, OTHER_BED, ("Welcome", "Goodbye"), ("Sorry", "Pardon"))
    assert "step 'send' does not fit its model: subject" in inn.refusal(*LONGER_LETTER)


def test_after_abort_steps_get_the_reason_for_the_abort(inn: Hostel) -> None:
    inn.run("banned", lost="mail")
    inn.check(DEARER, ("context.abort.code", "context.abort.code[:6]"))
    assert "step 'sorry' builds a request that differs" in inn.refusal(("Sorry", "Pardon"))


def test_a_flow_that_already_fails_to_replay_does_not_block_a_deploy(inn: Hostel) -> None:
    random = ("50 *", "__import__('secrets').randbits(40) *")
    (sleeper,) = inn.run("waits", edits=(random,))
    inn.check(random, COMMENT)
    app = inn.load(random, COMMENT)
    with pytest.raises(DefiniteError, match="different request for charge"):
        check_app(inn.place, app, definitions_of(app, APP, ""))
    parked = Parked(sleeper, step="", code=ErrorCode.REPLAY, message="it differs", at_ms=START_MS)
    store(inn, approval(sleeper), Woken(sleeper, 1, START_MS + 1), parked)
    check_app(inn.place, app, definitions_of(app, APP, ""))


def test_only_the_oldest_sleepers_of_each_version_are_replayed(inn: Hostel, monkeypatch) -> None:
    monkeypatch.setattr(deploy_check, "SLEEPERS_MAX", 2)
    old = inn.run("waits-1", "waits-2", "waits-3")
    (new,) = inn.run("waits-4", edits=(NEW_VERSION,))
    with closing(inn.place.read_log()) as log:
        assert {one.id for one in unfinished_in(log)} == {*old[:2], new}


def test_the_startup_check_on_postgresql_names_the_failing_line(inn: Hostel, postgres_url) -> None:
    inn.place = place_at(postgres_url)
    inn.run("waits")
    inn.load(DEARER)
    with pytest.raises(DefiniteError, match=f"line {line_of(CHARGE)}, in book.* after the point"):
        check_deploy(inn.place, APP, None, [str(inn.folder)])
    inn.check(OTHER_BED)
    assert "'till' is now a SerializableService" in inn.refusal(*TILL_LOCKS)


def test_changing_a_sagas_kind_or_its_after_abort_steps_is_refused(inn: Hostel) -> None:
    inn.run("ends", edits=(AS_SAGA,), lost="door")
    app = inn.load(AS_SAGA, COMMENT)
    check_app(inn.place, app, definitions_of(app, APP, ""))
    assert "of saga stay version 1: this version is now a flow" in inn.refusal()
    after_commit = ("after_abort=True", "after_commit=True"), ("steps=[sorry]", "steps=[]")
    assert "'sorry' was 'after_abort' and is now 'after_commit'" in inn.refusal(
        AS_SAGA, *after_commit
    )
    # The results of locking steps come from their lock rows
    other = ('context.results["take"]', '{"number": context.results["take"]["number"] + 1}')
    assert "step 'key' builds a request that differs" in inn.refusal(AS_SAGA, other)


def test_a_service_changes_its_kind_only_without_open_steps(inn: Hostel) -> None:
    inn.run("ends")
    inn.check(*TILL_LOCKS, *BEDS_COMPENSATE)
    (sleeper,) = inn.run("waits")
    refusal = inn.refusal(*TILL_LOCKS)
    assert f"now a SerializableService, but step 'charge' of transaction {sleeper}" in refusal
    assert "raytx pause --service till" in refusal


def test_a_lock_row_is_still_checked_after_its_transaction_has_ended(inn: Hostel) -> None:
    (orphan,) = inn.run("ends", edits=(AS_SAGA,), lost="door")
    store(inn, Decided(orphan, Decision.ABORT, START_MS), Ended(orphan, START_MS))
    inn.load(*BEDS_COMPENSATE)
    with pytest.raises(DefiniteError, match=f"'beds' is no longer a Serializ.* {orphan}"):
        check_deploy(inn.place, APP, None, [str(inn.folder)])


def test_definitions_stored_without_operations_can_still_be_compared(hostel: Hostel) -> None:  # noqa: F811
    hostel.run("waits")
    record = hostel.place.path / "deployment.json"
    stored = record.read_text()
    earlier = stored.replace('"operations"', '"ignored"')
    record.write_text(earlier)
    assert earlier != stored
    hostel.check(("a reviewer", "the manager"))
    assert "'amount' differs" in hostel.refusal(DEARER)


@pytest.mark.parametrize("edited", ["booking", "verdicts"])
def test_the_modules_of_flow_functions_and_events_count_as_app_code(
    inn: Hostel, edited: str, monkeypatch
) -> None:
    modules = {
        "booking": "async def other(tx, stay, nights): ...\n",
        "verdicts": "from pydantic import BaseModel\nclass Other(BaseModel): ...\n",
    }
    for name, text in modules.items():
        (inn.folder / f"{name}.py").write_text(text)
        monkeypatch.delitem(sys.modules, name, raising=False)
    edits = (
        ("import timedelta", "import timedelta\nimport booking, functools, verdicts"),
        ("run=book", "run=functools.partial(booking.other, nights=1)"),
        ('"review", Verdict', '"review", verdicts.Other'),
    )
    inn.place.prepare()
    before = definitions_of(inn.load(*edits), APP, "")
    with closing(CodeCopier(inn.place.path, APP, [str(inn.folder)])) as copier:
        assert f"{edited}.py" in {Path(name).name for name in copier.wait().files}
    (inn.folder / f"{edited}.py").write_text(f"{modules[edited]}# Edited\n")
    assert definitions_of(inn.load(*edits), APP, "") != before
    for name in modules:
        del sys.modules[name]


def test_new_code_must_accept_the_starts_of_committed_flows(inn: Hostel) -> None:
    visit = (
        "App(services, [stay])",
        'App(services, [stay, Flow(name="visit", input=Letter, run=book, services=[])])',
    )
    (parent,) = inn.run("waits", edits=(visit,))
    request = encode(StartStep("next", "visit", encode_plain({"text": "Come back"})))
    end = FlowEnd(performs=[LoggedStep("start", OWN_SERVICE, "start", request=request)])
    decided = Decided(parent, Decision.COMMIT, START_MS, commits=["charge"], flow=end)
    store(inn, approval(parent), Woken(parent, 1, START_MS + 1), decided)
    inn.check(visit, COMMENT)
    assert "has yet to start visit, which the app no longer has" in inn.refusal()
    assert "input that step 'start' gives to visit" in inn.refusal(visit, *LONGER_LETTER)
