"""The checks that need an app: compensations, locking steps, and the services of a flow."""

from __future__ import annotations

from typing import Any

import pytest

from raytx import App, DefiniteError, Saga, Step
from unit.orchestrator.core.flows.flow_bench import Number, Stock, Wallet, flow_of, stock, wallet


def locking(name: str, *after: str, **more: Any) -> Step:
    return Step(name=name, service="wallet", operation="add", request=dict, after=after, **more)


def compensating(name: str, *after: str, **more: Any) -> Step:
    more = {"compensation": "release", "operation": "take"} | more
    return Step(name=name, service="stock", request=dict, after=after, **more)


def app_of(*steps: Step) -> App:
    return App([stock, wallet], [Saga(name="order", input=Number, steps=steps)])


async def nothing(_tx, _order) -> None: ...


class Impostor(Wallet):
    name = "stock"


def test_locking_steps_need_no_compensation_and_may_come_between_compensating_steps() -> None:
    app = app_of(compensating("a"), locking("b", "a"), locking("c"), compensating("d", "b"))
    assert app.serializable == {"wallet"}
    App([Stock(), Wallet()], [flow_of(nothing, services=[stock, wallet])])


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (lambda: app_of(compensating("a", compensation=None)), "'a' has neither a compensation"),
        (
            lambda: app_of(locking("a"), compensating("b", "a"), locking("c", "b")),
            "'b' at 'stock' runs between the locking steps 'a' and 'c'",
        ),
        (lambda: app_of(locking("a"), locking("b", after_commit=True)), "remove after_commit=True"),
        (lambda: app_of(locking("a"), locking("b", after_abort=True)), "remove after_abort=True"),
        (
            lambda: app_of(locking("a"), compensating("b", compensation=None, after_abort=True)),
            "'take' of 'stock' must have perform",
        ),
        (
            lambda: App([stock], [flow_of(nothing, services=[stock, wallet])]),
            "'wallet' is not in the app: add it",
        ),
        (
            lambda: App([Impostor(), wallet], [flow_of(nothing, services=[stock, wallet])]),
            "'stock' differs from the app's",
        ),
    ],
)
def test_a_wrong_definition_is_refused_with_a_remedy(make: Any, says: str) -> None:
    with pytest.raises(DefiniteError) as caught:
        make()
    assert caught.value.code == "E_SAGA_DEFINITION"
    assert says in caught.value.message
