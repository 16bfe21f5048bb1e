"""An order with subflows reads as one thing, in the console and on the command line."""

import json
from datetime import timedelta

import pytest
from msgspec.structs import replace
from typer.testing import CliRunner

from diner import Meal, Ticket, tickets, verdict
from raytx import Abort, App, Flow, StepError, Subflow, Tx, connect
from raytx.admin.deployed import open_log
from raytx.admin.timeline.applied_rules import AppliedRule, RuleEffect
from raytx.admin.timeline.history import timeline
from raytx.admin.timeline.wording import for_people
from raytx.admin.transactions.folding import find_orders
from raytx.cli.dev.terminal import OrderLines
from raytx.cli.main import cli
from raytx.console.failures import recent_failures
from raytx.console.security import Access
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.storage.data_directory import DataDirectory
from unit.console.page_text import read, text_of
from unit.console.site import ConsoleSite, shard_status

PATH = f"{__name__}:app"


@Flow.define(services=[tickets])
async def note(tx: Tx, meal: Meal) -> None:
    await tx.step(tickets.transact_jam, False)


@Flow.define(services=[tickets])
async def cook(tx: Tx, meal: Meal) -> Ticket:
    return await tx.step(tickets.transact_open, meal)


@Flow.define(services=[tickets])
async def discard(tx: Tx, ticket: Ticket) -> None:
    await tx.step(tickets.transact_close, (ticket.id, "discarded"))


noting = Subflow(do=note, undo=None)
cooking = Subflow(do=cook, undo=discard)


@Flow.define(services=[noting, cooking], events=[verdict])
async def dine(tx: Tx, meal: Meal) -> None:
    await tx.step(noting.prepare, meal)
    try:
        await tx.step(cooking.prepare, meal)
    except StepError:
        if meal.id != "fallback":
            raise
    if meal.id == "declined":
        raise Abort("DECLINED")
    if meal.id == "waiting":
        await tx.wait(verdict, timeout=timedelta(days=1))


app = App(flows=[dine])


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    data = tmp_path_factory.mktemp("subflows") / "data"
    with connect(data, app=app, in_process=True) as client:
        for key, dish in ("declined", "soup"), ("refused", "stone"), ("fallback", "stone"):
            client.submit(dine, Meal(id=key, dish=dish), key=key).applied().answer()
        client.submit(dine, Meal(id="waiting"), key="waiting").waiting().answer()
    return DataDirectory(data)


def raytx(place, *words):
    result = CliRunner().invoke(cli, [*words, "--data", str(place.path)], env={"COLUMNS": "200"})
    assert result.exit_code == 0, result.output
    return result.stdout


def page(place, path):
    return text_of(read(ConsoleSite(place, Access(), PATH), path))


def test_pages_of_orders_have_only_the_children_whose_order_does_not_match(place):
    with open_log(place) as log:
        keys = []
        after = None
        while found := find_orders(log, TransactionQuery(limit=1, after=after)):
            keys.append(found[0].key)
            after = found[0].transaction
        aborted = find_orders(log, TransactionQuery(state="aborted"))
    assert sorted(keys) == ["declined", "fallback", "refused", "waiting"]
    assert sorted(one.flow for one in aborted) == ["cook", "dine", "dine"]


def test_the_lists_fold_children_but_json_does_so_only_on_request(place):
    assert page(place, "/transactions").count("2 subflows") == 4
    assert raytx(place, "list", "--fold").count("undo of step cook") == 1
    assert len(json.loads(raytx(place, "list", "--json"))["transactions"]) == 13
    folded = json.loads(raytx(place, "list", "--fold", "--json"))["transactions"]
    assert sorted(len(one["children"]) for one in folded) == [2, 2, 2, 3]


def test_dev_prints_children_below_their_order(place, capsys):
    with open_log(place) as log:
        for one in log.find(TransactionQuery())[::-1]:
            OrderLines(place).show(log, one)
    lines = capsys.readouterr().out.splitlines()
    assert [" dine " in line for line in lines if not line.startswith(" ")] == [True] * 4
    assert sum(line.startswith(" ") for line in lines) == 9


def test_the_overview_sets_the_flows_of_subflows_apart(place):
    site = ConsoleSite(place, Access(), PATH)
    site.link.attach(shard_status(0, 5, "dine"))
    orders, _, children = read(site, "/").partition("3 flows that subflows run")
    assert ">dine</a>" in orders
    assert [">cook</a>" in part for part in (orders, children)] == [False, True]


def test_a_failure_counts_once(place):
    with open_log(place) as log:
        groups = [
            (one.cause.saga, one.cause.code, one.transactions)
            for one in recent_failures(log).groups
        ]
    assert sorted(groups) == [("dine", "DECLINED", 1), ("dine", "NOT_SERVED", 1)]


@pytest.mark.parametrize(
    ("key", "stored", "shown"),
    [
        ("declined", ["ROLLED_BACK"] * 2, ["KEPT", "ROLLED_BACK"]),
        ("waiting", ["PREPARED"] * 2, ["APPLIED"] * 2),
    ],
)
def test_a_step_says_what_has_become_of_its_changes(place, key, stored, shown):
    view = json.loads(raytx(place, "show", key, "--json"))
    assert [step["state"] for step in view["steps"]] == stored
    text = raytx(place, "show", key)
    html = page(place, f"/transactions/{view['transaction']}")
    rows = [line for line in text.splitlines() if line.startswith(("note ", "cook "))]
    assert [row.split()[-1] for row in rows] == shown
    for word in "PREPARED", " held", "note: ROLLED_BACK":
        assert word not in text + html
    assert ("except note, whose changes are kept" in html) == (key == "declined")


def test_only_a_routine_rerun_moves_into_the_history(place):
    view = timeline(place.path, app, "declined")
    rules = [
        AppliedRule(RuleEffect.RAN_AGAIN, name, 1) for name in ("needs_stored_votes", "deadlock")
    ]
    shown = for_people(replace(view, rules=rules))
    assert shown.rules == rules[1:]
    assert shown.events[0].what == "ran again by the rule needs_stored_votes"
