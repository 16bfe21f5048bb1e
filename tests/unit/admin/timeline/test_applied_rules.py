"""The rules that the running shards report appear in `raytx show` and the console."""

import pytest
from msgspec.structs import replace

from raytx.admin.timeline.applied_rules import EXPLANATIONS
from raytx.admin.timeline.history import timeline, with_live_state
from raytx.application.app import App
from raytx.console.security import Access
from raytx.orchestrator.core.policy.verdicts import RuleName
from raytx.storage.data_directory import DataDirectory
from raytx.wire.statuses import read_status
from unit.console.site import BEGAN_MS, ConsoleSite, begun, transaction_id, write_log

ORDER = transaction_id(0)
STEP = {"transaction": ORDER, "step": "pay", "service": "payment"}
LOCK_WAIT = STEP | {"saga": "order", "key": "a", "holder": transaction_id(1), "since_ms": BEGAN_MS}
FAILING = STEP | {"attempts": 4, "code": "E_UNAVAILABLE", "message": "down"}
# These rules only fail a step, abort an order, move its deadline or end its wait.
NEVER_SHOWN = """
    attempts_used_up cancel changing_rows costly_wait hold_ended hold_time_limit no_fallback
    parked_holder refusal shard_restart sixth_call sleeping_holder slow_holder step_timeout
    uncaught_failure unparked
"""


@pytest.fixture
def directory(tmp_path):
    directory = DataDirectory(tmp_path / "data")
    write_log(directory, [begun(0)])
    return directory


def status(**fields):
    return read_status({"name": "shard-0", "role": "orchestrator", "state": "serving", **fields})


def test_every_rule_that_can_be_shown_is_explained():
    assert set(RuleName) - set(EXPLANATIONS) == set(NEVER_SHOWN.split())


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, []),
        ({"stopped_by": {transaction_id(1): "stall"}}, []),
        ({"lock_waits": [LOCK_WAIT]}, ["locked_key"]),
        ({"failing": [FAILING]}, ["backoff"]),
        ({"stopped_by": {ORDER: "held_key"}, "lock_waits": [LOCK_WAIT]}, ["held_key"]),
        ({"stopped_by": {ORDER: "of_a_later_release"}}, ["of_a_later_release"]),
    ],
)
def test_the_rule_of_a_waiting_order(directory, fields, expected):
    found = with_live_state(timeline(directory.path, App([], []), ORDER), [status(**fields)])
    shown = [applied.describe().partition(".")[0] for applied in found.rules]
    assert shown == [f"is waiting by the rule {rule}" for rule in expected]


def test_an_older_status_does_not_make_an_ended_order_fail(directory):
    ended = replace(timeline(directory.path, App([], []), ORDER), ended_ms=1)
    assert with_live_state(ended, [status(failing=[FAILING])]).failing == []


def test_the_console_explains_the_rule(directory):
    site = ConsoleSite(directory, Access())
    site.link.attach(status(stopped_by={ORDER: "step_aside"}))
    page = site.browser().get(f"/transactions/{ORDER}").text
    assert 'Is waiting by the rule <span class="code">step_aside</span>' in page
    assert EXPLANATIONS[RuleName.STEP_ASIDE] in page
