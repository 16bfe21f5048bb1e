"""Tests which code changes a start accepts while transactions are open."""

# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from raytx.admin.data.backup import back_up, copy_deployment
from raytx.application.app import App, load_app
from raytx.deploy.check import check_process, deploy_check
from raytx.deploy.check.app_definitions import definitions_of, stored_definitions
from raytx.deploy.check.check_process import check_deploy
from raytx.deploy.check.deploy_check import check_app
from raytx.deploy.code_copy import CodeCopier
from raytx.deploy.supervisor.deployment import start_deployment
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError
from raytx.storage.engines import place_at
from raytx.wire.records import Decision, Ended, Parked, Resolved
from release.reading import DIRECTORIES, unpack
from release.stored_formats import APPS
from system.deploy.check.hostel_releases import (
    APP,
    DEARER,
    FEE,
    NEW_VERSION,
    RENAMED,
    REQUIRED_IN_INPUT,
    SOURCE,
    WITH_FEE,
    Edit,
    Hostel,
    hostel,  # noqa: F401 - a fixture
)

NO_APPROVAL = (("[pay, approve, confirm]", "[pay, confirm]"), ('["review"]', "[]"))
REQUIRED_IN_RESULT = ("    charged: int\n", "    charged: int\n    number: int\n")
OTHER_TEXT = ("Welcome", "Goodbye")


ASKS = (
    "    def prepare_charge(self, state: State, request: Charge)",
    (
        "    async def ask_charge(self, request: Charge) -> int: ...\n"
        "    def prepare_charge(self, state: State, request: Charge, answer: int)"
    ),
)
HARMFUL = {
    "step 'pay' was removed or renamed": [RENAMED],
    "step 'review' was removed or renamed": [*NO_APPROVAL],
    "step 'fee' was added": [WITH_FEE],
    "`service` of step 'pay' was 'till' and is now 'safe'": [('"till"', '"safe"')],
    "`operation` of step 'pay' was 'charge' and is now 'take'": [
        ("_charge(", "_take("),
        ('"charge"', '"take"'),
    ],
    "`after` of step 'review' was ['pay'] and is now []": [('after=["pay"], ', "")],
    "`kind` of step 'pay' was 'def' and is now 'def with ask'": [ASKS],
    "no longer has this version. To deploy the new code, keep version 1 in": [NEW_VERSION],
    "input cannot be read: room: Field required": [REQUIRED_IN_INPUT],
    "input has the field 'nights', which the new model lacks": [("nights", "days")],
    "request of step 'pay' cannot be read: currency: Field required": [
        ("    amount: int\n", "    amount: int\n    currency: str\n")
    ],
    "result of step 'pay' cannot be read: number: Field required": [REQUIRED_IN_RESULT],
    "result of step 'pay' has the field 'charged', which the new model lacks": [
        ("    charged: int\n", "    cents: int = 0\n")
    ],
    "step 'pay' builds a request that differs from the one that was sent: field 'amount' differs": [
        DEARER
    ],
    "step 'review' builds a request that differs from the previous code's: field 'paid' differs": [
        ('["charged"]', '["charged"] + 1')
    ],
    "step 'confirm' builds a request that differs from the previous code's: field 'text' differs": [
        OTHER_TEXT
    ],
    "step 'pay' builds a request that differs from the one that was sent: its form or the order": [
        ('{"payer": context.input.guest, ', "{"),
        ("nights}", 'nights, "payer": context.input.guest}'),
    ],
    "the builder of step 'review' raised KeyError: 'paid'": [('["charged"]', '["paid"]')],
    "the request of step 'review' does not fit its model: level: Field required": [
        ("    paid: int\n", "    paid: int\n    level: int\n")
    ],
}


@pytest.mark.parametrize(("named", "edits"), HARMFUL.items(), ids=range(len(HARMFUL)))
def test_an_edit_that_would_change_an_open_transaction_is_refused(
    hostel: Hostel, named: str, edits: list[Edit]
) -> None:
    _, waiting = hostel.run("ends", "waits")
    refusal = hostel.refusal(*edits)
    assert f"open transaction {waiting} of saga stay version 1: " in refusal
    assert named in refusal
    assert "raytx list --state open --flow stay" in refusal


def test_every_edit_is_accepted_if_no_transaction_is_open(hostel: Hostel) -> None:
    hostel.run("ends")
    for edits in HARMFUL.values():
        hostel.check(*edits)
    hostel.run("waits", edits=(RENAMED,))
    assert "step 'debit' was removed" in hostel.refusal()


def test_harmless_edits_are_accepted(hostel: Hostel) -> None:
    hostel.run("waits", "stuck")
    second = f"Saga(name='stay', version=2, input=Stay, steps=[{FEE}])"
    harmless = [
        ("[stay])", f"[stay, {second}])"),
        ("[pay, approve, confirm]", "[confirm, approve, pay]"),
        ('== "stuck"', '== "nobody"'),
        ("attempts_max=1", "attempts_max=9"),
        ('"refund"', '"pay back"'),
        ("    guest: str\n", "    guest: str\n    room: int = 0\n"),
        ("    amount: int\n", "    amount: int\n    currency: str = 'EUR'\n"),
        ("    charged: int\n", "    charged: int\n    number: int = 0\n"),
        ("    text: str\n", "    text: str\n    language: str = 'en'\n"),
    ]
    hostel.check(*harmless)
    assert "'amount' differs" in hostel.refusal(*harmless, DEARER)


@pytest.mark.parametrize("is_resolved", [False, True], ids=["parked", "ended but repeated"])
def test_a_step_that_is_still_being_retried_counts_as_open(
    hostel: Hostel, is_resolved: bool
) -> None:
    (stuck,) = hostel.run("stuck")
    if is_resolved:
        hostel.append(
            Resolved(stuck, "pay", Decision.COMMIT, "ann", "by hand", at_ms=1), Ended(stuck, 2)
        )
    with closing(hostel.place.read_log()) as log:
        assert bool(log.value("SELECT ended_sequence FROM transactions")) is is_resolved
    assert stuck in hostel.refusal(REQUIRED_IN_RESULT)
    assert stuck in hostel.refusal(RENAMED)


def test_a_builder_that_has_parked_its_step_does_not_block_a_deploy(hostel: Hostel) -> None:
    failing = ('"Welcome"', "1 / 0")
    (parked,) = hostel.run("ends", edits=(failing,))
    hostel.check(failing, ("a reviewer", "the manager"))
    hostel.check(OTHER_TEXT)
    assert parked in hostel.refusal(failing, DEARER)


@pytest.mark.parametrize(
    ("code", "service", "is_repair"),
    [
        (ErrorCode.SERVICE_ERROR, "till", True),
        (ErrorCode.SERVICE_ERROR, "another", False),
        (ErrorCode.SERVICE_UNAVAILABLE, "till", False),
    ],
)
def test_a_request_that_has_parked_its_transaction_may_be_repaired(
    hostel: Hostel, code: ErrorCode, service: str, *, is_repair: bool
) -> None:
    hostel.source = SOURCE.replace('"number": 1', '"number": 1 // (request.amount - 100)')
    (parked,) = hostel.run("ends")
    hostel.append(Parked.park(parked, "", 1, code=code, message="too cheap", service=service))
    if is_repair:
        hostel.check(DEARER)
    else:
        assert parked in hostel.refusal(DEARER)


@pytest.mark.parametrize("built", ['Letter(text="Welcome")', '{"text": "Welcome"}'])
def test_a_step_after_a_waiting_step_must_keep_its_request(hostel: Hostel, built: str) -> None:
    builder = ('Letter(text="Welcome")', built)
    hostel.run("waits", edits=(builder,))
    refusal = hostel.refusal(builder, ("    text: str\n", "    text: str\n    subject: str\n"))
    assert "step 'confirm'" in refusal


@pytest.mark.parametrize("built", ["1 / 0", "{}"])
def test_a_builder_that_fails_in_old_and_new_code_does_not_block_a_deploy(
    hostel: Hostel, built: str
) -> None:
    failing = (('Letter(text="Welcome")', built), ('after=["review"]', 'after=["pay"]'))
    hostel.run("waits", edits=failing)
    hostel.check(*failing, ("a reviewer", "the manager"))
    hostel.check(failing[1])


@pytest.mark.parametrize("edit", [DEARER, REQUIRED_IN_INPUT])
def test_an_edit_that_an_earlier_release_accepted_does_not_block_a_deploy(
    hostel: Hostel, edit: Edit
) -> None:
    hostel.run("stuck")
    hostel.forget_definitions()
    hostel.check(edit)
    hostel.run(edits=(edit,))
    hostel.check(edit, ('== "stuck"', '== "nobody"'))
    assert "number: Field required" in hostel.refusal(edit, REQUIRED_IN_RESULT)


def test_the_code_that_ran_last_is_always_accepted(hostel: Hostel, monkeypatch) -> None:
    impure = ("50 *", "int(__import__('os').environ['PRICE']) *")
    monkeypatch.setenv("PRICE", "50")
    hostel.run("waits", edits=(impure,))
    monkeypatch.setenv("PRICE", "60")
    hostel.check(impure)
    assert "'amount' differs" in hostel.refusal(impure, ("a reviewer", "the manager"))


def test_a_nondeterministic_builder_does_not_block_a_deploy(hostel: Hostel) -> None:
    random = ("50 *", "__import__('secrets').randbits(40) *")
    hostel.run("waits", edits=(random,))
    hostel.check(random, ("a reviewer", "the manager"))
    assert "room: Field required" in hostel.refusal(random, REQUIRED_IN_INPUT)


def test_a_version_that_was_already_missing_does_not_block_a_deploy(hostel: Hostel) -> None:
    hostel.run("waits")
    hostel.run(edits=(NEW_VERSION,))
    hostel.check(NEW_VERSION, DEARER)
    hostel.forget_definitions()
    hostel.check(NEW_VERSION, DEARER)
    assert "'amount' differs" in hostel.refusal(DEARER)


def test_no_app_code_runs_for_a_quarantined_transaction(hostel: Hostel) -> None:
    (waiting,) = hostel.run("waits")
    hostel.append(
        Parked(waiting, step="", code=ErrorCode.QUARANTINED, message="its shard crashed", at_ms=1)
    )
    hostel.check(DEARER)
    assert "removed or renamed" in hostel.refusal(RENAMED)


@pytest.mark.parametrize(
    ("guest", "edits", "named"),
    [
        ("waits", [RENAMED], "step 'pay' was removed or renamed"),
        ("waits", [('"till"', '"safe"')], "ran till.charge, and now runs safe.charge"),
        ("waits", [NEW_VERSION], "no longer has this version"),
        ("waits", [DEARER], "field 'amount' differs"),
        ("waits", [REQUIRED_IN_INPUT], "room: Field required"),
        ("stuck", [REQUIRED_IN_RESULT], "number: Field required"),
        ("stuck", [WITH_FEE], "step 'fee' was added"),
        ("waits", [WITH_FEE, ('    name="pay",', '    name="pay", after=["fee"],')], "'fee' was"),
    ],
)
def test_without_definitions_the_log_and_the_ledgers_are_checked(
    hostel: Hostel, guest: str, edits: list[Edit], named: str
) -> None:
    hostel.run(guest)
    hostel.forget_definitions()
    hostel.check()
    assert named in hostel.refusal(*edits)


def test_the_step_lists_and_code_copy_of_an_earlier_release_are_used(hostel: Hostel) -> None:
    hostel.run("waits")
    with closing(CodeCopier(hostel.place.path, APP, [str(hostel.folder)])) as copier:
        hostel.forget_definitions(copier.wait().digest)
    hostel.check(("a reviewer", "the manager"))
    assert "step 'review' was removed" in hostel.refusal(*NO_APPROVAL)
    hostel.load(OTHER_TEXT)
    with pytest.raises(DefiniteError, match="from the previous code's: field 'text'"):
        check_deploy(hostel.place, APP, None, [str(hostel.folder)])


@pytest.mark.parametrize("name", DIRECTORIES)
def test_data_of_earlier_releases_passes_the_check_only_with_the_matching_app(
    name: str, tmp_path: Path
) -> None:
    place = place_at(unpack(name, tmp_path))
    path = APPS.get(name) or place.record().app
    app = load_app(path)
    check_app(place, app, definitions_of(app, path, ""))
    if name == "shop_killed":
        with pytest.raises(DefiniteError, match="no longer has this version"):
            check_app(place, App([], []), definitions_of(App([], []), path, ""))


def test_the_check_continues_after_a_transaction_that_hangs_or_kills_it(hostel: Hostel) -> None:
    kills, hangs, last = hostel.run("waits-kills", "waits-hangs", "waits")
    harmful = """
import os, signal

def charge(context):
    if context.input.guest == "waits-kills":
        os.kill(os.getpid(), signal.SIGKILL)
    if context.input.guest == "waits-hangs":
        # Only brings the check's own timer forward
        assert signal.setitimer(signal.ITIMER_REAL, 0.01)[0]
        while True:
            pass
"""
    hostel.load(("def charge(context):\n", harmful), DEARER)
    said: list[str] = []
    with pytest.raises(DefiniteError, match=f"{last} .* field 'amount' differs"):
        check_deploy(hostel.place, APP, None, [str(hostel.folder)], said.append)
    assert [line.split()[1] for line in said[1:]] == [kills, hangs]


def test_a_builder_that_always_crashes_blocks_a_start(hostel: Hostel, monkeypatch) -> None:
    monkeypatch.setattr(check_process, "SKIPPED_MAX", 1)
    first, _ = hostel.run("waits-1", "waits-2")
    hostel.load(("50 *", "__import__('os')._exit(1) *"))
    with pytest.raises(DefiniteError, match=rf"{first} \(and 1 more\) cannot be checked"):
        check_deploy(hostel.place, APP, None, [str(hostel.folder)])


def test_every_chunk_of_transactions_is_checked(hostel: Hostel, monkeypatch) -> None:
    monkeypatch.setattr(deploy_check, "CHUNK_SIZE", 2)
    ids = hostel.run(*(f"waits-{number}" for number in range(5)))
    edit = ("50 *", "(60 if context.input.guest == 'waits-4' else 50) *")
    assert ids[4] in hostel.refusal(edit)


def test_a_refused_start_changes_nothing(hostel: Hostel) -> None:
    hostel.run("waits")
    before = hostel.place.record(), hostel.place.manifest()
    hostel.load(('"till"', '"safe"'))
    with pytest.raises(DefiniteError, match="`service` of step 'pay'"):
        start_deployment(hostel.place.path, APP)
    assert (hostel.place.record(), hostel.place.manifest()) == before
    assert not hostel.place.is_taken()


def test_a_start_that_fails_keeps_the_previous_definitions(hostel: Hostel, monkeypatch) -> None:
    def fail(*_, **__):
        raise IndefiniteError(ErrorCode.UNREACHABLE, "Ray did not start")

    monkeypatch.setattr("raytx.deploy.supervisor.deployment.open_head", fail)
    hostel.run("ends")
    before = hostel.place.record()
    hostel.load(RENAMED)
    with pytest.raises(IndefiniteError, match="Ray did not start"):
        start_deployment(hostel.place.path, APP)
    assert hostel.place.record().run != before.run
    assert stored_definitions(hostel.place) == before.definitions


def test_backups_and_copies_include_the_saga_definitions(
    hostel: Hostel, tmp_path, postgres_url
) -> None:
    hostel.run("waits")
    first = hostel.place
    database = place_at(postgres_url)
    copy_deployment(first, database, hostel.load(), lambda _: None)
    back_up(first, tmp_path / "of-directory", lambda *_: None)
    back_up(database, tmp_path / "of-database", lambda *_: None)
    for data in (postgres_url, tmp_path / "of-directory", tmp_path / "of-database"):
        hostel.place = place_at(data)
        hostel.check(("a reviewer", "the manager"))
        assert "step 'review' was removed" in hostel.refusal(*NO_APPROVAL)
        assert "'amount' differs" in hostel.refusal(DEARER)


def test_an_open_transaction_with_a_stored_order_lets_the_rollback_order_change(
    hostel: Hostel,
) -> None:
    hostel.run("ends", "waits")
    hostel.check((".PARALLEL", ".REVERSED"))
