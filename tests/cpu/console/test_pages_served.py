"""The retry of work that a restore has parked asks what the providers have served."""

import re

import pytest

from raytx.console.security import Access
from raytx.storage.data_directory import DataDirectory
from raytx.wire.records import Parked
from unit.console.site import BEGAN_MS, ConsoleSite, begun, form_token, transaction_id, write_log


@pytest.mark.parametrize(
    ("fields", "sent"),
    [
        ({"served": ""}, [None]),
        ({"served": "charge.2, mail"}, [("charge.2", "mail")]),
        ({"not_served": "yes"}, [()]),
        ({"served": "charge", "not_served": "yes"}, []),
    ],
)
def test_the_form_passes_on_the_operators_finding(tmp_path, fields, sent) -> None:
    directory = DataDirectory(tmp_path / "data")
    txn = transaction_id(0)
    write_log(
        directory,
        [begun(0), Parked(txn, step="", code="E_FAILOVER", message="why", at_ms=BEGAN_MS)],
    )
    site = ConsoleSite(directory, Access())
    site.link.attach()
    browser = site.browser()
    page = browser.get(f"/acts/new?act=retry&id={txn}").text
    assert all(f'name="{name}"' in page for name in fields)
    form = {"form_token": form_token(page), "act": "retry", "id": txn, "reason": "compared"}
    browser.post("/acts", data=form | fields)
    assert [arguments.get("served") for _, arguments in site.link.requested] == sent


@pytest.mark.parametrize("selection", ["matching=yes&parked=yes", "id={txn}"])
def test_an_answer_about_a_loss_says_nothing_about_forgotten_keys(tmp_path, selection) -> None:
    directory = DataDirectory(tmp_path / "data")
    txn = transaction_id(0)
    write_log(
        directory,
        [begun(0), Parked(txn, step="", code="E_FAILOVER", message="why", at_ms=BEGAN_MS)],
    )
    site = ConsoleSite(directory, Access())
    site.link.attach()
    browser = site.browser()
    page = browser.get(f"/acts/new?act=retry&{selection.format(txn=txn)}").text
    form = dict(re.findall(r'type="hidden" name="(\w+)" value="(.*?)"', page))
    browser.post("/acts", data=form | {"reason": "all of them", "not_served": "yes"})
    ((_, arguments),) = site.link.requested
    assert (arguments["served"], arguments["looked_up"]) == ((), False)
