"""Run a load once for each of several plans, and audit each run."""

from collections.abc import Iterator, Sequence

from rich.console import Console

from raytx.errors import config_error, invalid_input
from raytx.loadgen.fault_targets import check_targets
from raytx.loadgen.load import run_plan
from raytx.loadgen.load_plan import LoadPlan
from raytx.loadgen.results.differences import as_text
from raytx.loadgen.results.schema import LoadResult
from raytx.loadgen.results.summary import Summary
from raytx.loadgen.results.sweep import describe_rate, describe_run
from raytx.storage.engines import place_at


def run_sweep(plans: Sequence[LoadPlan], console: Console) -> Iterator[LoadResult]:
    """Yield the result of each plan. The details of a run that fails go to the console.

    If an error ends a run midway, its result so far is yielded before the error is raised.
    """
    _check(plans)
    for number, plan in enumerate(plans, 1):
        console.print(f"run {number} of {len(plans)}", highlight=False)
        unfinished: list[Summary] = []
        try:
            summary = run_plan(plan, console, keep=unfinished.append)
        except Exception:
            yield from map(Summary.result, unfinished)
            raise
        result = summary.result()
        console.print(f"  {_describe(result)}", highlight=False)
        if summary.has_findings:
            console.print(summary.render())
        yield result
        if result.interrupted:
            return


def _describe(result: LoadResult) -> str:
    settings = [describe_run(result)]
    settings += [f"{name}={as_text(value)}" for name, value in result.simulated_failures.items()]
    if deadline_ms := result.settings.get("deadline_ms"):
        settings.append(f"deadline {deadline_ms} ms")
    rate = describe_rate(result.committed_per_s)
    return f"{', '.join(settings)}: {rate} committed/s, {result.failed_share:.1%} failed"


def _check(plans: Sequence[LoadPlan]) -> None:
    """Refuse the whole sweep before its first run, if any run would be refused."""
    first = plans[0]
    for plan in plans:
        plan.check()
        check_targets(plan)
    if first.history is not None or first.capacity_p99_ms is not None:
        option = "--history" if first.history else "--find-capacity"
        raise invalid_input(f"{option} is for a single run: give one value for each option")
    running = place_at(first.data).running()
    if running and running.state != "stopping" and len({plan.shards for plan in plans}) > 1:
        raise config_error(
            "--shards: a sweep must start the deployment for each number of shards, but one is "
            "already running: stop it with raytx down, or choose another --data"
        )
