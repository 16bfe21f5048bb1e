"""Read and write metrics in Prometheus' text format, under the names that Ray exports them by.

`scrape` reads them from Ray's metrics agents; `to_text` writes those that actors have in their
status.
"""

from __future__ import annotations

import json
import os
import re
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from typing import TYPE_CHECKING, Any

from raytx.orchestrator.telemetry.export import samples
from raytx.orchestrator.telemetry.metric_names import (
    ACTOR,
    DEPLOYMENT,
    PREFIX,
    RAY_PREFIX,
    deployment_label,
    described,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

# File in the data directory that lists the agents, while a deployment runs on its own Ray head.
TARGETS = "prometheus.json"
OWN = RAY_PREFIX + PREFIX
_AGENTS_AT_ONCE = 64
# Without the proxy of HTTP_PROXY, which may not reach the agents.
_WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))
_COMMENT = re.compile(r"^# (HELP|TYPE) ")
_NAME = re.compile(r"\w+")
_ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})


def scrape(agents: Iterable[str], headers: Mapping[str, str], timeout_s: float) -> str:
    """The lines of raytx's metrics from all these agents; a comment names each silent one.

    Args:
        agents: host:port of each; they are asked at once.
        headers: with Ray's authentication token, which agents require from Ray 2.61 on.
        timeout_s: how long to wait for each.
    """
    with ThreadPoolExecutor(_AGENTS_AT_ONCE) as pool:
        return "".join(pool.map(lambda agent: _scrape_agent(agent, headers, timeout_s), agents))


def of_deployment(scraped: str, namespace: str) -> str:
    """Keep one deployment's samples of a scrape, and those of one metric together."""
    label = f'{DEPLOYMENT}="{deployment_label(namespace)}"'
    silent: list[str] = []
    families: dict[str, dict[str, None]] = {}
    for line in scraped.splitlines(keepends=True):
        name = _NAME.match(_COMMENT.sub("", line))
        if name is None:
            silent.append(line)
        elif line.startswith("#") or label in line:
            # Every agent repeats the comments, which Prometheus' format allows only once
            families.setdefault(name[0], {})[line] = None
    return "".join([*silent, *filter(has_samples, map("".join, families.values()))])


def has_samples(text: str) -> bool:
    """Whether a scrape has more than comments."""
    return any(line.startswith(OWN) for line in text.splitlines())


def own_lines(text: str) -> str:
    """The lines about raytx's metrics, with their comments."""
    return "".join(
        f"{line}\n" for line in text.splitlines() if _COMMENT.sub("", line).startswith(OWN)
    )


def to_text(statuses: Iterable[Mapping[str, Any]], namespace: str) -> str:
    """What a scrape of these actors would return; those that did not answer are left out.

    Args:
        statuses: of actors, with their metrics.
        namespace: of these actors.
    """
    deployment = {DEPLOYMENT: deployment_label(namespace)}
    families: dict[str, list[str]] = {}
    for status in statuses:
        metrics = (status.get("figures") or {}).get("metrics", {})
        for name, labels, value, rises in samples(metrics):
            exported = f"{RAY_PREFIX}{name}_total" if rises else RAY_PREFIX + name
            if exported not in families:
                about, _ = described(name.removeprefix(PREFIX))
                kind = "counter" if rises else "gauge"
                families[exported] = [f"# HELP {exported} {about}", f"# TYPE {exported} {kind}"]
            families[exported].append(
                f"{exported}{_labels({**labels, ACTOR: status['name']} | deployment)} {value:.10g}"
            )
    return "".join(f"{line}\n" for lines in families.values() for line in lines)


def write_targets(path: Path, agents: Iterable[str]) -> None:
    """Write the file that tells Prometheus the agents (host:port), atomically.

    Prometheus reads it by `file_sd_configs`.
    """
    draft = path.with_suffix(".new")
    draft.unlink(missing_ok=True)
    with os.fdopen(
        os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "w"
    ) as file:
        json.dump([{"targets": list(agents)}], file)
    draft.replace(path)


def agents_of(nodes: Iterable[Mapping[str, Any]]) -> list[str]:
    """Host and port of the metrics agents of live nodes; `nodes` comes from `ray.nodes()`."""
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
        return f"# no answer from {agent}: {' '.join(str(error).split())}\n"


def _labels(labels: Mapping[str, str]) -> str:
    return (
        "{"
        + ",".join(f'{name}="{text.translate(_ESCAPES)}"' for name, text in labels.items())
        + "}"
    )
