"""`raytx metrics`: the present metrics, and the dashboard and alert rules that come with raytx."""

from importlib.resources import files
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raytx.orchestrator.cli.options import DATA_DEFAULT, Data, Json
from raytx.orchestrator.cli.output import print_result, report_errors
from raytx.orchestrator.telemetry.metric_names import METRICS
from raytx.orchestrator.telemetry.prometheus import has_samples, of_deployment, to_text

if TYPE_CHECKING:
    from raytx.orchestrator.deploy.attachment import Deployment

FALLBACK = "# read from the actors: Ray's metrics agent has none of their metrics"
GRAFANA, ALERTS = "grafana.json", "alerts.yaml"
# Larger values are shown without decimals.
EXACT_BELOW = 100


def metrics(
    *,
    data: Data = DATA_DEFAULT,
    prometheus: Annotated[
        bool, typer.Option("--prometheus", help="Print them in Prometheus's text format.")
    ] = False,
    grafana: Annotated[
        bool, typer.Option("--grafana", help="Print the Grafana dashboard (JSON) instead.")
    ] = False,
    alerts: Annotated[
        bool, typer.Option("--alerts", help="Print the Prometheus alert rules (YAML) instead.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Print the metrics of every actor since its start; exit 3 if nothing runs.

    Example: raytx metrics --grafana > raytx-grafana.json
    """
    if grafana or alerts:
        typer.echo(shipped(GRAFANA if grafana else ALERTS), nl=False)
        return
    from raytx.orchestrator.deploy.attachment import attach  # noqa: PLC0415

    with report_errors(as_json=as_json):
        deployment = attach(data)
        if prometheus:
            typer.echo(_prometheus_text(deployment), nl=False)
            return
        metrics_of = {status["name"]: status.get("figures") for status in deployment.statuses()}
        print_result({"actors": metrics_of}, tables(metrics_of), as_json=as_json)


def shipped(name: str) -> str:
    """Return the text of a file that comes with raytx."""
    return files("raytx.orchestrator.telemetry").joinpath(name).read_text(encoding="utf-8")


def tables(metrics_of: dict[str, Any]) -> RenderableType:
    """List the counters and gauges of all actors, then their histograms.

    Args:
        metrics_of: by actor, `figures` of its status; None where it did not answer.
    """
    values, histograms = Table(box=None, pad_edge=False), Table(box=None, pad_edge=False)
    for header in ("metric", "actor", "labels", "value"):
        values.add_column(header, justify="right" if header == "value" else "left")
    for header in ("metric", "actor", "labels", "count", "p50", "p90", "p99", "max"):
        histograms.add_column(
            header, justify="left" if header in ("metric", "actor", "labels") else "right"
        )
    for name, metric in METRICS.items():
        for actor, found in metrics_of.items():
            for series in ((found or {}).get("metrics") or {}).get(name, []):
                labels = " ".join(series[label] for label in metric.labels if series[label])
                if "value" in series:
                    values.add_row(name, actor, labels, f"{series['value']:,.0f}")
                elif series["count"]:
                    quantiles = (_number(series[share]) for share in ("p50", "p90", "p99", "max"))
                    histograms.add_row(name, actor, labels, f"{series['count']:,}", *quantiles)
    silent = [actor for actor, found in metrics_of.items() if not found]
    lines = [Text(f"no answer from {', '.join(silent)}")] if silent else []
    return Group(values, "", histograms, *lines)


def _prometheus_text(deployment: "Deployment") -> str:
    """Return what Ray's agents have, or else the actors' own metrics."""
    scraped = of_deployment(deployment.scrape(), deployment.namespace)
    if has_samples(scraped):
        return scraped
    return f"{FALLBACK}\n{scraped}{to_text(deployment.statuses(), deployment.namespace)}"


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= EXACT_BELOW else f"{value:.3g}"
