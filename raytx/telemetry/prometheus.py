"""Reads and writes Prometheus's text format, using the names under which Ray exports metrics."""

import json
import os
import urllib.request
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from raytx.telemetry.export import samples
from raytx.telemetry.metric_names import (
    ACTOR,
    DEPLOYMENT,
    PREFIX,
    RAY_PREFIX,
    deployment_label,
    described,
)
from raytx.wire.statuses import ActorStatus

# This file in the data directory lists the agents while a deployment runs on its own Ray head.
TARGETS = "prometheus.json"
OWN = RAY_PREFIX + PREFIX
_AGENTS_AT_ONCE = 64
# Ignore HTTP_PROXY, because the proxy may be unable to reach the agents.
_WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))
_SILENT = "# no answer from"


def scrape(agents: Iterable[str], headers: Mapping[str, str], timeout_s: float) -> str:
    """Fetch raytx's metrics from all agents (host:port), noting each failed agent in a comment.

    `headers` carry Ray's authentication token, which the agents require.
    """
    with ThreadPoolExecutor(_AGENTS_AT_ONCE) as pool:
        return "".join(pool.map(lambda agent: _scrape_agent(agent, headers, timeout_s), agents))


def of_deployment(scraped: str, namespace: str) -> str:
    """Keep one deployment's samples, and the comments on agents that did not answer."""
    from prometheus_client.parser import text_string_to_metric_families  # noqa: PLC0415 - the supervisor does not need it

    label = deployment_label(namespace)
    silent = [line for line in scraped.splitlines(keepends=True) if line.startswith(_SILENT)]
    return "".join(silent) + _written(
        (sample.name, family.documentation, family.type, sample.labels, sample.value)
        for family in text_string_to_metric_families(scraped)
        for sample in family.samples
        if sample.labels.get(DEPLOYMENT) == label
    )


def has_samples(text: str) -> bool:
    return any(line.startswith(OWN) for line in text.splitlines())


def own_lines(text: str) -> str:
    starts = OWN, f"# HELP {OWN}", f"# TYPE {OWN}"
    return "".join(f"{line}\n" for line in text.splitlines() if line.startswith(starts))


def to_text(statuses: Iterable[ActorStatus], namespace: str) -> str:
    deployment = {DEPLOYMENT: deployment_label(namespace)}
    return _written(
        (
            f"{RAY_PREFIX}{name}_total" if rises else RAY_PREFIX + name,
            described(name.removeprefix(PREFIX))[0],
            "counter" if rises else "gauge",
            {**labels, ACTOR: status.name, **deployment},
            value,
        )
        for status in statuses
        for name, labels, value, rises in samples((status.figures or {}).get("metrics", {}))
    )


def write_targets(path: Path, agents: Iterable[str]) -> None:
    """Atomically write the list of agents for Prometheus's `file_sd_configs`.

    Each deployment has its own list and its own token, so it needs its own job in Prometheus.
    """
    draft = path.with_suffix(".new")
    draft.unlink(missing_ok=True)
    with os.fdopen(
        os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "w"
    ) as file:
        json.dump([{"targets": list(agents)}], file)
    draft.replace(path)


def agents_of(nodes: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return host:port of the metrics agent on each live node of `ray.nodes()`."""
    return [
        f"{node['NodeManagerAddress']}:{node['MetricsExportPort']}"
        for node in nodes
        if node["Alive"] and node.get("MetricsExportPort")
    ]


def _scrape_agent(agent: str, headers: Mapping[str, str], timeout_s: float) -> str:
    request = urllib.request.Request(f"http://{agent}/metrics", headers=dict(headers))
    try:
        with _WITHOUT_PROXY.open(request, timeout=timeout_s) as response:
            return own_lines(response.read().decode())
    except (OSError, HTTPException) as error:
        return f"{_SILENT} {agent}: {' '.join(str(error).split())}\n"


def _written(rows: Iterable[tuple[str, str, str, Mapping[str, str], float]]) -> str:
    """Write samples, each given with its name, help text, type, labels and value."""
    from prometheus_client import Metric, generate_latest  # noqa: PLC0415 - the supervisor does not need it

    families: dict[str, Metric] = {}
    seen = set[object]()
    for name, about, kind, labels, value in rows:
        family = name.removesuffix("_total") if kind == "counter" else name
        # Prometheus rejects a sample that occurs twice.
        if (series := (name, *sorted(labels.items()))) not in seen:
            seen.add(series)
            families.setdefault(name, Metric(family, about, kind)).add_sample(
                name, dict(labels), value
            )
    return generate_latest(SimpleNamespace(collect=families.values)).decode()
