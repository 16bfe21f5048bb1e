"""The console, `status` and the manual give the same advice, which never repeats a commit."""

from __future__ import annotations

import html
import re
from pathlib import Path

import pytest

from raytx.admin.advised_commands import with_data, with_transaction
from raytx.admin.health.deployment_rules import describe_loss
from raytx.admin.health.diagnosis import advise
from raytx.admin.health.observation import Observed
from raytx.console.security import Access
from raytx.errors import CATALOGUE, ErrorCode, parked_remedy_of
from raytx.orchestrator.transaction_log.queries import Backlog
from raytx.storage.data_directory import DataDirectory
from raytx.storage.place import Loss
from raytx.wire.records import Decided, Decision, Parked
from unit.console.site import BEGAN_MS, ConsoleSite, begun, transaction_id, write_log

CODES = [*map(str, ErrorCode), "MAILBOX_FULL"]
ABORTED = len(CODES)
SECOND_SUBMIT = re.compile(r"(new|another|fresh) key|submit[^.;]* again", re.IGNORECASE)
MANUAL = Path(__file__).parents[3] / "docs/how-to/troubleshoot.md"


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """For each code, a committed transaction with a parked step; and one that has aborted."""
    found = DataDirectory(tmp_path_factory.mktemp("remedies") / "data")
    records = [begun(number) for number in range(ABORTED + 1)]
    for number, code in enumerate(CODES):
        records += [
            Decided(transaction_id(number), Decision.COMMIT, BEGAN_MS),
            Parked.park(transaction_id(number), "notify", BEGAN_MS, code=code, message="why"),
        ]
    records.append(Decided(transaction_id(ABORTED), Decision.ABORT, BEGAN_MS, code="E_TIMEOUT"))
    write_log(found, records)
    return found


def text_of(directory, number: int) -> str:
    page = ConsoleSite(directory, Access()).browser().get(f"/transactions/{transaction_id(number)}")
    return html.unescape(re.sub(r"<[^>]+>", "", re.sub(r"</?code>", "`", page.text)))


@pytest.mark.parametrize("code", CODES)
def test_a_parked_step_gets_the_same_advice_everywhere(directory, code) -> None:
    remedy = parked_remedy_of(code)
    (advice,) = advise(Observed(actors=[], backlog=Backlog(parked={("mail", code): 1})))
    page = text_of(directory, CODES.index(code))
    for text in (advice.do, MANUAL.read_text()):
        assert remedy[1:] in text
    filled = with_transaction(remedy, transaction_id(CODES.index(code)), "notify")
    shown = with_data(filled, directory.data)
    assert not re.search(r"`raytx [^`]*\b(ID|STEP)\b", shown)
    # Instead of pointing to `raytx show`, the page has the call itself.
    assert ("-notify" if code == "E_KEY_FORGOTTEN" else shown[1:]) in page
    assert not SECOND_SUBMIT.search(page)


def test_an_aborted_transaction_may_be_submitted_with_a_new_key(directory) -> None:
    assert "Redrive it, or submit with a new key" in text_of(directory, ABORTED)


@pytest.mark.parametrize("code", ErrorCode)
def test_an_error_never_advises_a_new_key(code) -> None:
    entry = CATALOGUE[code]
    assert not SECOND_SUBMIT.search(f"{entry.meaning}. {entry.remedy}")


def test_lost_commits_are_compared_and_not_simply_submitted_again() -> None:
    advice = describe_loss(Loss(BEGAN_MS, BEGAN_MS - 5, turns=1, decisions=1, is_counted=True))
    assert "run `raytx reconcile`" in advice.do
    assert not SECOND_SUBMIT.search(advice.do)


@pytest.mark.parametrize("code", ["E_FAILOVER", "MAILBOX_FULL"])
def test_an_action_on_work_that_may_be_served_names_reconcile(directory, code) -> None:
    site = ConsoleSite(directory, Access())
    site.link.attach()
    page = site.browser().get(f"/acts/new?act=retry&id={transaction_id(CODES.index(code))}")
    assert ("raytx reconcile" in page.text) == (code == "E_FAILOVER")
