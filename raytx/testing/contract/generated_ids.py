"""Finds a call that every serialization failure would replace, such as one with a generated id."""

from collections.abc import Iterator, Mapping
from typing import Any

from raytx.actors.runtime.databases.attributes import isolation_of
from raytx.orchestrator.app_code.cpu_limit import thread_limit
from raytx.orchestrator.application.app import App
from raytx.orchestrator.core.flows.moves import Send
from raytx.orchestrator.core.flows.run import FlowRun
from raytx.orchestrator.core.policy.calls import LOST_CALLS_MAX
from raytx.orchestrator.definitions.flow import Flow
from raytx.orchestrator.wire.reasons import CURES
from raytx.orchestrator.wire.records import Begun, FlowRecords, Signalled, Staged, StepAnswer, Woken


def changing_calls(
    app: App,
    flow: Flow,
    begun: Begun,
    records: list[Staged | Signalled | Woken],
    answers: Mapping[str, StepAnswer],
) -> Iterator[str]:
    """Replay a run with the SQL answers of another run of the same input, as in a rerun.

    Yields a note if that changes a call, and the flow uses a database that has snapshots.
    """
    levels = (_isolation(app, name) for name in sorted(flow.databases))
    if not any(level in ("repeatable read", "serializable") for level in levels):
        return
    logged = FlowRecords().extended(records)
    run = FlowRun(flow, begun, None, logged, app.by_saga, limit=thread_limit())
    move = run.start(begun.began_ms)
    while isinstance(move, Send) and all(step.name in answers for step in move.steps):
        move = run.answer([answers[step.name] for step in move.steps], begun.began_ms)
    run.close()
    if (call := run.changed_step) is not None:
        yield (
            f"the request of {call.service}.{call.operation} ({call.site}) changes whenever the "
            "SQL steps before it run again. If other transactions change the flow's rows, a "
            f"customer may be charged up to {LOST_CALLS_MAX + 1} times: {CURES}"
        )


def _isolation(app: App, name: str) -> str:
    service: Any = app.by_service[name]
    return isolation_of(service) or str(service.isolation_level())
