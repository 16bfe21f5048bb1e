"""Write results as one self-contained HTML page with plots and no scripts."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from html import escape
from pathlib import Path
from typing import Any, Final, NamedTuple

from raytx.errors import config_error, invalid_input
from raytx.extras import install_extra
from raytx.loadgen.results.differences import as_text, flattened
from raytx.loadgen.results.drawing import COLOURS, as_svg
from raytx.loadgen.results.fault_results import fault_rows
from raytx.loadgen.results.run_plots import plots_of_run
from raytx.loadgen.results.schema import LoadResult
from raytx.loadgen.results.sweep import Sweep, describe_run
from raytx.loadgen.results.sweep_plots import plots_of_sweep

PAGE: Final = """<!doctype html>
<html lang="en">
<meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title>
<style>
body{{font:16px/1.45 system-ui,sans-serif;max-width:72em;margin:0 auto;padding:1em;
 overflow-wrap:break-word}}
h1{{font-size:1.5em;margin:0}} h2{{font-size:1em;margin:0 0 .3em}} .bad{{color:#b00}}
p{{margin:.6em 0}} section{{margin:1.5em 0}} small{{color:#555}}
code{{background:#f9e8e9;border-radius:.2em;padding:.1em .3em;display:inline-block;margin:.1em 0}}
.tables,.plots{{display:grid;gap:1.5em 2em;margin:1.5em 0;
 grid-template-columns:repeat(auto-fill,minmax(min(100%,26em),1fr));align-items:start}}
table{{border-collapse:collapse;width:100%}}
th,td{{border-bottom:1px solid #ddd;padding:.2em .4em;text-align:left;overflow-wrap:anywhere}}
th{{font-weight:normal;color:#555;overflow-wrap:normal}} figure{{margin:0}}
details th{{overflow-wrap:anywhere}} svg{{width:100%;height:auto}}
.rows{{overflow-x:auto}} .rows td{{overflow-wrap:normal}}
@media (max-width:40em){{
 .rows tr:first-child{{display:none}} .rows tr{{display:block;margin-bottom:1em}}
 .rows td{{display:grid;grid-template-columns:8em 1fr;gap:.5em;overflow-wrap:anywhere}}
 .rows td::before{{content:attr(data-name);color:#555}}}}
</style>
<h1>{heading}</h1>
{faults}<p>{subtitle}</p>
<p class="{mood}"><b>{verdict}</b></p>
{failures}{notes}{body}
<details><summary>Settings</summary>{settings}</details>
</html>
"""
FAULTS_EXPLAINED: Final = (
    "<p><small>The times to the first commit and until the backlog had gone count from the end of "
    "the fault. The aborted and rejected orders are those from its beginning until the backlog had "
    "gone.</small></p>"
)


def check_library() -> None:
    """Raise E_CONFIG if matplotlib is missing."""
    try:
        import matplotlib  # noqa: F401, ICN001, PLC0415 - an extra, and slow to import
    except ImportError:
        raise config_error(
            f"--report needs matplotlib: {install_extra('report')}, or pass --save now and "
            "create the report later"
        ) from None


def write_report(results: Sequence[LoadResult], path: Path, files: Sequence[str] = ()) -> None:
    """Write or replace the page of one or several runs; raise E_INVALID_INPUT if that fails."""
    check_library()
    first = results[0]
    where = _where(first)
    parts = _parts_of_run(first) if len(results) == 1 else _parts_of_sweep(Sweep(results, files))
    workloads = ", ".join(dict.fromkeys(result.workload for result in results))
    page = PAGE.format(
        title=escape(", ".join([f"raytx load {workloads}", *where])),
        heading=escape(", ".join(filter(None, (f"Load test: {workloads}", parts.load)))),
        faults=_faults(results),
        subtitle=escape(", ".join(where if len(results) > 1 else [*where, f"run {first.run}"])),
        mood="" if all(result.ok for result in results) else "bad",
        verdict=escape(parts.verdict),
        failures="".join(f'<p class="bad">{escape(text)}</p>\n' for text in parts.failures),
        notes="".join(f"<p>Note: {escape(note)}</p>\n" for note in parts.notes),
        body=parts.body,
        settings=_table(_common_settings(results)),
    )
    try:
        path.write_text(page, encoding="utf-8")
    except OSError as error:
        raise invalid_input(f"--report: {path} cannot be written: {error.strerror}") from None


class _Parts(NamedTuple):
    """Only `body` is HTML."""

    load: str
    verdict: str
    failures: Sequence[str]
    notes: Sequence[str]
    body: str


def _parts_of_run(result: LoadResult) -> _Parts:
    first, *others = result.why_not_ok or [""]
    tables = f'<div class="tables">{_table(_speed(result))}{_table(_outcomes(result))}</div>'
    headline = (
        f"<p><b>{result.committed_per_s:,.1f} committed orders a second.</b> "
        f"{result.committed:,} of {result.orders:,} orders committed.</p>"
    )
    recoveries = _recoveries(fault_rows(result.timeline))
    plots = _plots((title, as_svg(plot, result)) for title, plot in plots_of_run(result))
    return _Parts(
        describe_run(result),
        "audit ok, history ok" if result.ok else f"NOT OK: {first}",
        others,
        [note for note in result.notes if note not in result.failures],
        headline + (recoveries + plots + tables if recoveries else tables + plots),
    )


def _parts_of_sweep(sweep: Sweep) -> _Parts:
    plots = _plots((title, as_svg(plot, sweep)) for title, plot in plots_of_sweep(sweep))
    body = f"<section>{_rows(sweep.rows())}</section>{_recoveries(sweep.fault_rows())}{plots}"
    return _Parts(f"{len(sweep.runs)} runs", sweep.verdict, sweep.failures(), sweep.notes(), body)


def _faults(results: Sequence[LoadResult]) -> str:
    """Name the faults of all runs, with each value that a simulated failure had."""
    values: dict[str, dict[str, None]] = {}
    for result in results:
        for name, value in result.simulated_failures.items():
            values.setdefault(name, {})[as_text(value)] = None
    names = [f"{name}={','.join(found)}" for name, found in values.items()]
    for result in results:
        names += result.settings.get("at") or []
        if chaos := result.settings.get("chaos"):
            names.append(f"chaos {chaos}")
    codes = " ".join(f"<code>{escape(name)}</code>" for name in dict.fromkeys(names))
    return f"<p>Faults: {codes}</p>\n" if names else ""


def _common_settings(results: Sequence[LoadResult]) -> list[tuple[str, str]]:
    first, *others = (dict(flattened({**one.settings, "seed": one.seed})) for one in results)
    return [
        (name, as_text(value))
        for name, value in first.items()
        if value not in (None, False, []) and all(one.get(name) == value for one in others)
    ]


def _where(result: LoadResult) -> list[str]:
    """Return the date and machine of the run. Results of older versions lack both."""
    found = []
    if result.began_at:
        found.append(f"{datetime.fromisoformat(result.began_at):%Y-%m-%d %H:%M %Z}")
    if result.machine:
        found.append(f"{result.machine} ({result.processors} processors)")
    return found


def _outcomes(result: LoadResult) -> list[tuple[str, Any]]:
    return [
        *((name, f"{getattr(result, name):,}") for name in ("orders", *COLOURS)),
        ("retried submits", f"{result.repeats:,}"),
        *((f"step retries: {name}", f"{n:,}") for name, n in (result.step_retries or {}).items()),
        ("actor restarts", f"{result.restarts:,}"),
    ]


def _speed(result: LoadResult) -> list[tuple[str, Any]]:
    cost = result.cpu_us_per_order.get("total")
    times = {
        "latency of commits": result.committed_latency_ms,
        "latency of aborts": result.aborted_latency_ms,
        "latency of all": result.latency_ms,
        "lateness": result.lateness_ms,
    }
    rows = {
        "committed orders/s": f"{result.committed_per_s:,.1f}",
        "outcomes/s": f"{result.orders_per_s:,.1f}",
        "measured": f"{result.window_s:,.2f} s of {result.wall_s:,.2f} s",
        **{name: _milliseconds(times_ms) for name, times_ms in times.items() if times_ms},
        "CPU per order": "none" if cost is None else f"{cost:,.1f} µs",
    }
    if capacity := result.capacity:
        bound = f"p99 within {capacity.p99_ms_max:g} ms"
        rows["capacity"] = f"{capacity.rate_per_s:,.0f}/s with {bound}"
    return list(rows.items())


def _milliseconds(times_ms: Mapping[str, float]) -> str:
    names = {"p999": "p99.9"}
    return ", ".join(
        f"{names.get(name, name)}\N{NO-BREAK SPACE}{ms:,.1f}\N{NO-BREAK SPACE}ms"
        for name, ms in times_ms.items()
    )


def _table(rows: Sequence[tuple[str, Any]]) -> str:
    cells = "".join(
        f"<tr><th>{escape(name)}</th><td>{escape(str(value))}</td></tr>" for name, value in rows
    )
    return f"<table>{cells}</table>"


def _recoveries(rows: Sequence[Mapping[str, str]]) -> str:
    return f"<section><h2>Recovery</h2>{_rows(rows)}{FAULTS_EXPLAINED}</section>" if rows else ""


def _rows(rows: Sequence[Mapping[str, str]]) -> str:
    """Make a wide table. On a phone, each row becomes a list that repeats the columns' names."""
    head = "".join(f"<th>{escape(name)}</th>" for name in rows[0])
    cells = (
        "".join(f'<td data-name="{escape(name)}">{escape(cell)}</td>' for name, cell in row.items())
        for row in rows
    )
    table = "".join(f"<tr>{row}</tr>" for row in (head, *cells))
    return f'<div class="rows"><table>{table}</table></div>'


def _plots(plots: Iterable[tuple[str, str]]) -> str:
    figures = "".join(f"<figure><h2>{escape(title)}</h2>{svg}</figure>" for title, svg in plots)
    return f'<div class="plots">{figures}</div>'
