"""Gives a scheduled flow without an `example` the inputs of its schedule's ticks as examples."""

from dataclasses import replace
from datetime import datetime
from functools import lru_cache, partial
from itertools import islice
from typing import Any
from zoneinfo import ZoneInfo

from raytx.orchestrator.application.app import App, load_app, variant_of
from raytx.orchestrator.application.schedule import Schedule
from raytx.testing.clock import first_ms
from raytx.testing.simulation.horizon import TICKS_MAX


def load_tested_app(path: str) -> App:
    return with_tick_examples(load_app(path))


@lru_cache(maxsize=16)
def with_tick_examples(app: App) -> App:
    examples = {
        flow: partial(_input_of_tick, schedule)
        for schedule in app.schedules
        if (flow := app.flow_named(schedule.flow_name)).example is None
    }
    if not examples:
        return app
    flows = [replace(one, example=examples[one]) if one in examples else one for one in app.flows]
    return variant_of(app, flows=flows)


def _input_of_tick(schedule: Schedule, number: int) -> Any:
    # The simulator runs the first ticks itself, and no tick may run twice.
    tick_ms = next(islice(schedule.ticks_after(first_ms()), TICKS_MAX + number, None))
    return schedule.input(datetime.fromtimestamp(tick_ms / 1_000, ZoneInfo(schedule.zone)))
