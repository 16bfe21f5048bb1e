"""The console and the audit on a log with started transactions, received events and schedules."""

import pytest

from raytx.admin.audit.auditor import audit
from raytx.console.security import Access
from raytx.storage.data_directory import DataDirectory
from raytx.wire.messages import FlowWait, Parent
from raytx.wire.records import Ended, Staged
from unit.console import market
from unit.console.page_text import read, send, text_of
from unit.console.site import BEGAN_MS, HOSTILE, ConsoleSite, status_of, write_log
from unit.console.started_records import CHILD, LATER_MS, PARENT, RECEIVER, flow, parent_records


@pytest.fixture
def site(tmp_path):
    directory = DataDirectory(tmp_path / "data")
    wait = FlowWait(
        "quote", item="", since_ms=BEGAN_MS, until_ms=LATER_MS, any_of=("quote", "approval")
    )
    records = [
        *parent_records(),
        flow(CHILD, HOSTILE, origin=Parent(PARENT, "start"), start_ms=LATER_MS),
        Ended(PARENT, BEGAN_MS),
        flow(RECEIVER, "receiver"),
        Staged(RECEIVER, number=0, at_ms=BEGAN_MS, answers=[], steps=[], wait=wait),
    ]
    write_log(directory, records, services=market.app.by_service)
    assert audit(directory.path, market.app).ok
    return ConsoleSite(directory, Access(), market.PATH)


def test_the_pages_link_parent_and_child(site) -> None:
    parent, child = (read(site, f"/transactions/{txn}") for txn in (PARENT, CHILD))
    assert f'href="/transactions/{CHILD}"' in parent
    assert f'href="/transactions/{PARENT}"' in child
    assert "state-sleeping" in parent.partition(">Children<")[2].partition("</table>")[0]
    assert "never taken" in text_of(parent)
    assert "has not run a step yet" in text_of(child)
    assert not any(text in parent + child for text in ("canary", HOSTILE))


def test_any_event_of_a_receive_can_be_sent_with_its_own_item(site) -> None:
    site.link.attach(status_of("log"))
    assert "Waiting for quote or approval" in text_of(read(site, f"/transactions/{RECEIVER}"))
    send(site, RECEIVER, "approval", {"approved": "true"}, item="bob")
    ((_, event, _, item, _),) = site.link.signals
    assert event == "approval"
    assert item == "bob"


def test_the_overview_shows_each_schedule_and_its_problem(site) -> None:
    state = {"name": "payouts", "rule": "0 2 * * * UTC", "through_ms": 0, "tick_ms": BEGAN_MS}
    state |= {"transaction": PARENT, "outcome": "NO_FUNDS"}
    running = {"name": "payouts", "saga": "checkout", "next_ms": LATER_MS}
    running |= {"code": "E_INVALID_INPUT", "message": "its `input` function raised KeyError"}
    shard = status_of("shard-0", "orchestrator", schedules=[running])
    site.link.attach(status_of("log", schedule_states=[state]), shard)
    text = text_of(read(site, "/"))
    for shown in ("payouts 0 2 * * * UTC checkout", "NO_FUNDS", "raised KeyError", "catch-up"):
        assert shown in text


def test_the_audit_reports_a_committed_start_without_its_child(tmp_path) -> None:
    directory = DataDirectory(tmp_path / "data")
    records = [*parent_records(), Ended(PARENT, BEGAN_MS)]
    write_log(directory, records, services=market.app.by_service)
    (violation,) = audit(directory.path, market.app).examples
    assert violation.check == "starts"
    assert violation.transaction == PARENT
