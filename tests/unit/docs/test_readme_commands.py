"""README and docs mention every command, option, setting and event, and none that do not exist."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import typer
from pydantic import BaseModel

from benchmarks.__main__ import cli as benchmarks
from raytx.cli.main import cli
from raytx.definitions.settings import FaultSettings, Settings
from raytx.telemetry.event_log import EVENTS

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path(__file__).resolve().parents[3]
PAGES = [
    ROOT / "README.md",
    ROOT / "benchmarks/README.md",
    *sorted((ROOT / "docs").rglob("*.md")),
    *sorted((ROOT / "tests").rglob("*.md")),
]
SOURCE = "".join(
    path.read_text()
    for package in ("orchestrator", "actors", "loadgen", "raytx")
    for path in sorted((ROOT / package).rglob("*.py"))
)
FENCED = re.compile(r"^```\w*\n(.*?)^```$", re.MULTILINE | re.DOTALL)
SPAN = re.compile(r"`([^`\n]+(?:\n[^`\n]+)?)`")
CALL = re.compile(r"(?<!from )\braytx +([a-z][a-z-]*)\b((?:(?!\braytx\b|&&|[|;`]).)*)")
OPTION = re.compile(r"(?<![\w-])--[a-z][a-z0-9-]*")


@cache
def commands() -> dict[str, set[str]]:
    """Every command of the command line with its options."""
    group = typer.main.get_command(cli)
    found = {}
    for name, command in group.commands.items():  # type: ignore[attr-defined]
        options = {option for one in command.params for option in (*one.opts, *one.secondary_opts)}
        found[name] = {option for option in options if option.startswith("--")} | {"--help"}
    return found


@cache
def benchmark_options() -> set[str]:
    """Options of `python -m benchmarks`."""
    return {
        option
        for one in typer.main.get_command(benchmarks).params
        for option in (*one.opts, *one.secondary_opts)
    }


def code_of(page: str) -> list[str]:
    """Return the text formatted as code: the lines of fenced blocks, and inline spans."""
    return [line for block in FENCED.findall(page) for line in block.splitlines()] + SPAN.findall(
        FENCED.sub("", page)
    )


def calls(page: str) -> Iterator[tuple[str, list[str]]]:
    """Commands and the options given to them."""
    for code in code_of(page):
        for command, rest in CALL.findall(code.replace("\n", " ")):
            yield command, OPTION.findall(rest)


def wrong_calls(page: str) -> list[str]:
    known = commands()
    found = [f"raytx {command}" for command, _ in calls(page) if command not in known]
    return found + [
        f"raytx {command} {option}"
        for command, options in calls(page)
        if command in known
        for option in options
        if option not in known[command]
    ]


def wrong_options(page: str) -> list[str]:
    """Return the options that appear alone in a code span but belong to no command."""
    # These options belong to docs/generate.py, tests/chaos/canaries.py, tests/seeded/hunt.py,
    # tests/mutation/run.py, CPython's configure and Django's migrate.
    scripts = {"--noinput", "--check", "--leak", "--refresh", "--quick", "--enable-optimizations"}
    # These belong to tests/chaos/modes.
    scripts |= {"--databases", "--zombies", "--partitions"}
    known = set().union(*commands().values(), benchmark_options()) | {"--version"} | scripts
    alone = [span for span in SPAN.findall(FENCED.sub("", page)) if span.startswith("--")]
    return [option for span in alone for option in OPTION.findall(span) if option not in known]


@pytest.mark.parametrize("page", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_every_command_and_option_in_the_manual_exists(page: Path) -> None:
    text = page.read_text()
    assert wrong_calls(text) == []
    assert wrong_options(text) == []


def test_a_wrong_command_or_option_is_found() -> None:
    assert wrong_calls("`raytx fly` and `raytx up --data D && raytx down --gently`") == [
        "raytx fly",
        "raytx down --gently",
    ]
    assert wrong_calls("```console\n$ raytx list --data D --colour red\n```") == [
        "raytx list --colour"
    ]
    assert wrong_options("with `--colour` or `--json`") == ["--colour"]
    assert list(calls("```console\nraytx: starting Ray\n```")) == []


def test_the_registry_lists_exactly_the_logged_events() -> None:
    named = {name for events in EVENTS.values() for name in events}
    logged = set(re.findall(r'log_event\(\s*"([a-z_]+)"', SOURCE))
    assert logged - named == set(), "events that raytx/telemetry/event_log.py does not name"
    # The registry itself mentions each event once, so a logged event appears at least twice.
    assert [name for name in named if SOURCE.count(f'"{name}"') < 2] == [], "events nobody logs"


@pytest.mark.parametrize("model", [Settings, FaultSettings])
def test_every_setting_has_a_description(model: type[BaseModel]) -> None:
    assert [name for name, field in model.model_fields.items() if not field.description] == []
