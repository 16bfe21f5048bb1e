"""A label name is refused only if it is almost certainly wrong."""

from types import SimpleNamespace

import pytest

from raytx import App, TransactionQuery
from raytx.admin.transactions.label_names import unknown_label
from unit.orchestrator.core.flows.flow_bench import flow_of, post, stock, wallet

MEMBER = {"labels": lambda number: {"member": {"email": "ann"}["email"]}}
SHOWN = MEMBER | {"example": lambda number: {"n": number}}


async def nothing(tx, _) -> None: ...


@pytest.mark.parametrize(
    ("options", "stored", "name", "is_refused"),
    [
        (MEMBER, [], "member", False),
        (MEMBER, ["site"], "member", False),
        (MEMBER, ["member"], "membr", True),
        (MEMBER | {"example": lambda number: 1 / number}, [], "member", False),
        (SHOWN, [], "member", False),
        (SHOWN, [], "email", True),
        ({}, [], "member", True),
        ({}, ["member"], "member", False),
    ],
)
def test_a_name_is_judged_by_the_log_and_the_examples(options, stored, name, is_refused) -> None:
    app = App(services=[stock, post, wallet], flows=[flow_of(nothing, **options)])
    log = SimpleNamespace(label_names=lambda: stored)
    query = TransactionQuery(labels={name: "x"})
    assert bool(unknown_label(query, log, lambda: app)) is is_refused
