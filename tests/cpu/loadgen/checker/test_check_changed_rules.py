"""A run is checked by its app's rules, also after earlier runs whose app had other rules."""

from __future__ import annotations

from contextlib import closing
from typing import Any

import pytest
from pydantic import BaseModel

from raytx import App, Saga, Step
from raytx.actors.service import Refused, Service, State
from raytx.loadgen.checker.replay import NO_STATES, check_replay, read_state_before
from raytx.loadgen.checker.report import CheckReport
from raytx.loadgen.checker.stores import open_stores
from unit.actors.shop.shop_in_process import Shop


class Visit(BaseModel):
    guest: str
    minutes: int


class Fee(BaseModel):
    pence: int


class Pool(Service):
    """Charges by the minute; a subclass uses a different pricing rule."""

    name = "pool"
    rate = 5

    def prepare_swim(self, state: State, request: Visit) -> Fee | Refused:
        state[f"in/{request.guest}"] = request.minutes
        return Fee(pence=request.minutes * self.rate)

    def commit_swim(self, state: State, request: Visit, result: Fee) -> None:
        del state[f"in/{request.guest}"]
        state[self.key(request)] = self.entry(state, request, result)
        state["visits"] = state.get("visits", 0) + 1

    def rollback_swim(self, state: State, request: Visit, result: Fee) -> None:
        del state[f"in/{request.guest}"]

    def key(self, request: Visit) -> str:
        return f"due/{request.guest}"

    def entry(self, state: State, request: Visit, result: Fee) -> Any:
        return state.get(self.key(request), 0) + request.minutes * self.rate


class Dearer(Pool):
    rate = 7


class Renamed(Pool):
    def key(self, request: Visit) -> str:
        return f"owes/{request.guest}"


class InWords(Pool):
    def entry(self, state: State, request: Visit, result: Fee) -> Any:
        return f"{request.guest} owes {result.pence}p"


class Strict(Pool):
    def prepare_swim(self, state: State, request: Visit) -> Fee | Refused:
        return (
            Refused("TOO_LONG", "an hour at most")
            if request.minutes > 60
            else super().prepare_swim(state, request)
        )


class CountsTwice(Pool):
    def commit_swim(self, state: State, request: Visit, result: Fee) -> None:
        super().commit_swim(state, request, result)
        state["visits"] += 1


class Forgets(Pool):
    def commit_swim(self, state: State, request: Visit, result: Fee) -> None:
        del state[f"in/{request.guest}"]


def app_of(service: type[Pool]) -> App:
    swim = Saga(
        name="swim",
        input=Visit,
        steps=[
            Step(
                name="swim",
                service="pool",
                request=lambda context: context.input,
                compensation="leave",
            )
        ],
    )
    return App([service()], [swim])


def visits(path, app, *given):
    with closing(Shop(path, app, incarnation=f"shard of {given}")) as shop:
        for guest, minutes in given:
            shop.submit(f"{guest} {minutes}", "swim", {"guest": guest, "minutes": minutes})


def judged(path, app, earlier=NO_STATES):
    report = CheckReport()
    with open_stores(path, app) as stores:
        check_replay(app, stores.ledgers, 1_000, report, earlier)
    return report


@pytest.mark.parametrize("rules", [Dearer, Renamed, InWords, Strict, CountsTwice, Forgets])
def test_a_changed_business_rule_does_not_invalidate_earlier_runs(tmp_path, rules):
    visits(tmp_path, app_of(Pool), ("ann", 90), ("bob", 20))
    now = app_of(rules)
    earlier = read_state_before(tmp_path, now, 1_000)
    visits(tmp_path, now, ("ann", 30), ("cleo", 40))
    assert not judged(tmp_path, now).ok, "else this rule shows nothing"
    report = judged(tmp_path, now, earlier)
    assert report.ok, report.findings
    assert [text.partition(":")[0] for text in report.left_out] == [
        "replay of pool before this run"
    ]


@pytest.mark.parametrize("rules", [Dearer, Renamed, InWords, CountsTwice, Forgets])
def test_an_effect_of_this_run_that_no_rule_explains_is_found(tmp_path, rules):
    visits(tmp_path, app_of(Pool), ("ann", 90), ("bob", 20))
    earlier = read_state_before(tmp_path, app_of(Pool), 1_000)
    # Simulate an effect that the app's rules did not produce.
    visits(tmp_path, app_of(rules), ("ann", 30), ("cleo", 40))
    assert not judged(tmp_path, app_of(Pool), earlier).ok


def test_an_unchanged_app_is_checked_from_its_first_row(tmp_path):
    app = app_of(Pool)
    visits(tmp_path, app, ("ann", 90))
    earlier = read_state_before(tmp_path, app, 1_000)
    visits(tmp_path, app, ("bob", 20))
    report = judged(tmp_path, app, earlier)
    assert report.ok is True
    assert report.left_out == []
    assert read_state_before(tmp_path, app, 1) == {}
