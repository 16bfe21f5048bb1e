"""The console and `raytx show` present a transaction with its descendants."""

from itertools import pairwise

import pytest
from rich.console import Console

from raytx.admin.timeline.history import timeline
from raytx.admin.transactions import descendants
from raytx.cli.show import render
from raytx.console.security import Access
from raytx.storage.data_directory import DataDirectory
from raytx.wire.records import Parked
from unit.console import market
from unit.console.family_records import FamilyRecords
from unit.console.page_text import read, text_of
from unit.console.site import BEGAN_MS, HOSTILE, ConsoleSite, write_log


@pytest.fixture
def family():
    return FamilyRecords()


def shown(family, path):
    """Return the root's descendants, its page, and the output of `raytx show`."""
    directory = DataDirectory(path / "data")
    write_log(directory, family.records, services=market.app.by_service)
    view = timeline(directory.path, market.app, "root")
    console = Console(width=300)
    with console.capture() as printed:
        console.print(render(view))
    page = read(ConsoleSite(directory, Access(), market.PATH), f"/transactions/{view.transaction}")
    return view.descendants, page, printed.get()


def test_a_committed_order_says_what_is_left_below_it(family, tmp_path):
    family.commit("root", "pack", "invoice")
    family.commit("pack", HOSTILE, "lost", "stuck")
    family.commit("invoice")
    family.abort("lost")
    family.records.append(
        Parked(family.ids["stuck"], step="", code="E_REPLAY", message="", at_ms=BEGAN_MS)
    )
    family.run_subflow(HOSTILE, "do.1", "do.2")
    family.abort("do.1")
    family.commit("do.2")
    found, page, printed = shown(family, tmp_path)
    assert [one.key for one in found.listed] == [
        "pack",
        HOSTILE,
        "do.1",
        "do.2",
        "lost",
        "stuck",
        "invoice",
    ]
    assert [indent for _, indent in found.rows()] == [0, 1, 2, 2, 1, 1, 0]
    summary = "7 descendants: 2 open, 1 parked, 1 aborted"
    assert summary in printed.partition("\n\n")[0]
    assert summary in text_of(page).partition("Timeline")[0]
    assert f"    checkout, stuck: {family.ids['stuck']} PREPARING parked E_REPLAY" in printed
    assert f'href="/transactions/{family.ids["do.2"]}"' in page
    assert 'data-live="2000"' in page
    assert HOSTILE not in page


def test_a_joined_transaction_counts_once_even_in_a_cycle(family, tmp_path):
    family.commit("root", "a", "b")
    family.commit("a", "shared")
    family.commit("b", "shared")
    family.commit("shared", "root", "a")
    found, _, _ = shown(family, tmp_path)
    assert found.count == 3
    assert found.is_settled is True


def test_a_short_list_has_each_kind_that_needs_attention(family, tmp_path, monkeypatch):
    monkeypatch.setattr(descendants, "LISTED_MAX", 2)
    family.commit("root", "done", "a", "b", "c")
    family.commit("done", "lost")
    family.abort("lost")
    found, page, printed = shown(family, tmp_path)
    assert [one.key for one in found.listed] == ["lost", "a"]
    assert found.open == 3
    assert all("2 of 5" in text and "generation 2" in text for text in (page, printed))


@pytest.mark.parametrize(("limit", "value"), [("CHUNKS_MAX", 2), ("FOUND_MAX", 3)])
def test_a_search_that_stops_early_says_where_to_continue(
    family, tmp_path, monkeypatch, limit, value
):
    monkeypatch.setattr(descendants, limit, value)
    for parent, child in pairwise(["root", *"abcde"]):
        family.commit(parent, child)
    found, page, printed = shown(family, tmp_path)
    assert found.count == 3
    assert found.is_settled is False
    assert f"may be open: continue with `raytx show {family.ids['c']}" in printed
    assert f"may be open. Continue at {family.ids['c']}" in text_of(page)
