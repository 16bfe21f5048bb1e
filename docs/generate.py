"""Generates the tables of docs/: `python docs/generate.py [--check]`."""  # noqa: INP001 - a script

from __future__ import annotations

import argparse
import re
import sys
import tomllib
from collections import defaultdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import typer

from raytx.actors.runtime.queries import query_server
from raytx.actors.runtime.steps.ledger import EXPIRED_TABLE, TABLE, RowState
from raytx.admin.timeline.applied_rules import EXPLANATIONS
from raytx.cli.main import cli
from raytx.client import query_sender
from raytx.definitions.definition import DEADLINE_MS_MAX, INPUT_BYTES_MAX
from raytx.definitions.settings import FaultSettings, Settings
from raytx.errors import CATALOGUE, PARKED_REMEDY, ErrorCode
from raytx.hazards.rules import HAZARDS
from raytx.limits import RESULT_BYTES_MAX
from raytx.orchestrator.core.state.states import (
    RUN_TRANSITIONS,
    STEP_TRANSITIONS,
    TRANSITIONS,
    StateEvent,
)
from raytx.orchestrator.shard.log_load import WAITING_MAX
from raytx.rpc.framing import FRAME_BYTES_MAX, HANDSHAKE_BYTES_MAX
from raytx.rpc.open_port import VISITORS_MAX
from raytx.rpc.server import HANDSHAKE_S_MAX, UNAUTHENTICATED_MAX
from raytx.telemetry.event_log import EVENTS
from raytx.telemetry.metric_names import METRICS
from raytx.wire.ids import KEY_BYTES_MAX
from raytx.wire.messages import Kind
from raytx.wire.records import TransactionState

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from simulation.engine.failure_catalogue import ROWS, Made

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from pydantic import BaseModel

ROOT: Final = Path(__file__).resolve().parents[1]
REFERENCE: Final = ROOT / "docs/reference"
PROTOCOL: Final = ROOT / "docs/contributing/protocol.md"
FAILURES: Final = ROOT / "tests" / "chaos" / "README.md"
# The tables of rules.md whose rows are run by tests.
TESTED_TABLES: Final = tomllib.loads((ROOT / "tests" / "rules.toml").read_text())
# Every error code, without its prefix, under the reader who is most likely to meet it.
CODES_BY_READER: Final = {
    "For callers": """
        INVALID_INPUT INVALID_KEY TOO_LARGE UNKNOWN_SAGA KEY_CONFLICT KEY_SPENT KEY_LOST OVERLOADED
        DRAINING PAUSED SALES_HELD
        UNAVAILABLE UNREACHABLE PENDING TIMEOUT SERVICE_UNAVAILABLE CANCELLED UNKNOWN TOO_LATE
        UNKNOWN_EVENT EVENT_CONFLICT RESULTS_MISSING POSITION_EXPIRED POSITION_LOST UNAUTHORIZED
        FORBIDDEN REDRIVEN""",
    "For authors of flows and services": """
        TOO_LITTLE HELD WAIT_TIMEOUT SERVICE_ERROR FLOW_FAILED REPLAY FINGERPRINT BUILDER_FAILED
        KEY_ABORTED KEY_USED SAGA_DEFINITION SERVICE_DEFINITION""",
    "For operators": """
        CONFIG DATA_DIR DATA_DIR_IN_USE DISK_FULL STORE_REFUSED FAILOVER QUARANTINED SCHEDULE_HELD
        KEY_FORGOTTEN CALL_UNDER_WAY NOT_RESOLVABLE NOT_REDRIVABLE STILL_OPEN VIOLATION EXPIRED
        TRACE_ROW""",
    "Codes that raytx handles itself": "FENCED NOT_READY LATE_PREPARE SUSPECT ABANDONED",
}
# The page that gives the background of an error code.
GUIDES: Final = {
    "POSITION_EXPIRED": "how-to/change-feed.md#start-from-an-export",
    "POSITION_LOST": "how-to/change-feed.md#start-from-an-export",
    "UNAUTHORIZED": "how-to/serve-http.md#control-access",
    "FINGERPRINT": "explanation/isolation.md#reruns",
    "BUILDER_FAILED": "reference/other-styles.md#declare-a-saga",
    "STORE_REFUSED": "how-to/recover.md",
    "FAILOVER": "how-to/recover.md",
}
ADVANCED_SETTINGS: Final = ("repeats_", "breaker_")
_REMARK: Final = re.compile(r"; exit \d.*|\. The deployment need not be running")
_MARKED: Final = r"(<!-- generated: {name} -->\n).*?(<!-- end: {name} -->)"


def transaction_table() -> str:
    """The effect of each durable fact on a transaction; a dash marks an impossible case."""
    rows = [
        (state.name, *(_name(TRANSITIONS.get((state, event))) for event in StateEvent))
        for state in TransactionState
    ]
    return _table(("State", *(event.value for event in StateEvent)), rows)


def transitions_table(transitions: Mapping[Any, Any]) -> str:
    """A state machine, with one row for each legal transition."""
    rows = [(state.name, event.value, after.name) for (state, event), after in transitions.items()]
    return _table(("From", "Event", "To"), rows)


def ledger_table() -> str:
    """What each message does to a ledger row."""
    rows = [
        (
            _name(row_state) if row_state is not None else "absent",
            *(TABLE[row_state, kind].value for kind in Kind),
        )
        for row_state in (None, *RowState)
    ]
    rows.append(("absent, older than the watermark", *(EXPIRED_TABLE[kind].value for kind in Kind)))
    return _table(("Row", *(kind.name.capitalize() for kind in Kind)), rows)


def commands_table() -> str:
    """Every command with its purpose, without the remarks that apply to all commands."""
    group: Any = typer.main.get_command(cli)
    rows = []
    for name, command in group.commands.items():
        arguments = [_argument(one) for one in command.params if one.param_type_name == "argument"]
        summary = str(command.help).strip().partition("\n")[0].rstrip(".")
        rows.append((f"`{' '.join([name, *arguments])}`", _REMARK.sub("", summary)))
    return _table(("Command", "Purpose"), rows)


def fields_table(model: type[BaseModel], *, advanced: bool = False) -> str:
    """The everyday fields of a model of settings, or the advanced ones."""
    rows = [
        (
            f"`{name}`",
            "none" if field.default in (None, {}) else str(field.default),
            str(field.description),
        )
        for name, field in model.model_fields.items()
        if name.startswith(ADVANCED_SETTINGS) == advanced
    ]
    return _table(("Name", "Default", "Meaning"), rows)


def limits_table() -> str:
    """Every limit, its value, and the result of exceeding it."""
    open_max = f"{Settings().open_transactions_max:,}"
    return _table(
        ("Item", "Limit", "Beyond the limit"),
        [
            (
                "longest deadline or `wait_ms`",
                f"{DEADLINE_MS_MAX // 3_600_000} h",
                "`E_INVALID_INPUT`",
            ),
            ("transaction key", f"{KEY_BYTES_MAX} bytes of UTF-8", "`E_INVALID_KEY`"),
            ("encoded input", f"{INPUT_BYTES_MAX // 1024**2} MiB", "`E_TOO_LARGE`"),
            ("open transactions per shard (`open_transactions_max`)", open_max, "`E_OVERLOADED`"),
            ("pending requests per client", f"shards x {open_max}", "`E_OVERLOADED`"),
            ("pending queries per service", f"{query_server.WAITING_MAX:,}", "`E_OVERLOADED`"),
            ("pending queries per client", f"{query_sender.WAITING_MAX:,}", "`E_OVERLOADED`"),
            ("CPU time of a query", f"{query_server.QUERY_S_MAX:g} s", "`E_SERVICE_ERROR`"),
            ("size of a query's answer", f"{RESULT_BYTES_MAX // 1024**2} MiB", "`E_TOO_LARGE`"),
            ("pending lookups per shard", f"{WAITING_MAX:,}", "clients retry"),
            (
                "unauthenticated connections per actor",
                f"{UNAUTHENTICATED_MAX}, for {HANDSHAKE_S_MAX:g} s each",
                "the connection is closed",
            ),
            (
                "connections to an instance's port without the token",
                f"{VISITORS_MAX}, for {HANDSHAKE_S_MAX:g} s each",
                "the busiest host's oldest is closed",
            ),
            (
                "first message on a connection to an actor",
                f"{HANDSHAKE_BYTES_MAX} bytes",
                "the connection is closed",
            ),
            (
                "later messages on that connection",
                f"{FRAME_BYTES_MAX // 1024**2} MiB",
                "sent through Ray",
            ),
            ("shards", "64", "`E_CONFIG`"),
        ],
    )


def errors_table() -> str:
    """Every raytx error code, each under its own linkable heading."""
    text = ""
    for reader, names in CODES_BY_READER.items():
        text += f"\n## {reader}\n"
        for name in names.split():
            entry = CATALOGUE[ErrorCode(f"E_{name}")]
            text += f"\n### E_{name}\n\n{_sentence(entry.meaning)} {_sentence(entry.remedy)}"
            text += f" See the [guide](../{GUIDES[name]})." if name in GUIDES else ""
            text += "\n" if entry.definite else " This error is **indefinite**.\n"
    return text


def parked_table() -> str:
    """What an operator does about each code with which a step can be parked."""
    codes: dict[str, list[str]] = {PARKED_REMEDY: ["a service's own code"]}
    for code, entry in CATALOGUE.items():
        if entry.parked_remedy:
            codes.setdefault(entry.parked_remedy, []).append(f"`{code.value}`")
    rows = [(", ".join(names), _sentence(remedy)) for remedy, names in codes.items()]
    return _table(("Code", "Remedy"), rows)


def tested_table(name: str) -> str:
    table = TESTED_TABLES[name]
    return _table(table["header"], table["rows"].values())


def rules_table() -> str:
    """The names that `raytx show` and the console give to the rules."""
    rows = [(f"`{rule.value}`", text) for rule, text in sorted(EXPLANATIONS.items())]
    return _table(("Rule", "Meaning"), rows)


def hazards_table() -> str:
    """Every hazard, with its remedy."""
    rows = [(f"`{hazard}`", entry.mistake, entry.remedy) for hazard, entry in HAZARDS.items()]
    return _table(("Name", "Mistake", "Remedy"), rows)


def metrics_table() -> str:
    """Every metric with its labels, by type."""
    lines: dict[str, str] = defaultdict(str)
    for metric in METRICS.values():
        labels = f" ({', '.join(metric.labels)})" if metric.labels else ""
        lines[metric.type.value] += f"- `{metric.name}`{labels}: {metric.about}\n"
    return "".join(f"\n### {kind.capitalize()}s\n\n{text}" for kind, text in lines.items())


def events_table() -> str:
    """Every event that raytx logs, by level."""
    return "".join(
        f"\n### {level}\n\n" + "".join(f"- `{name}`: {about}\n" for name, about in events.items())
        for level, events in EVENTS.items()
    )


def failures_table() -> str:
    """Every failure, its required result, and the tests that inject it."""
    rows = [
        (
            f"{row.number} `{row.name}`",
            row.happens,
            row.correct,
            ", ".join(
                f"`{row.command}`" if made is Made.CHAOS else made.value for made in row.made
            ),
        )
        for row in ROWS.values()
    ]
    excused = [
        f"- {row.number}: may go unmarked {row.reason}." for row in ROWS.values() if row.reason
    ]
    return "\n".join(
        [_table(("row", "what goes wrong", "required result", "tested by"), rows), "", *excused]
    )


TABLES: Final[dict[Path, dict[str, Callable[[], str]]]] = {
    REFERENCE / "cli.md": {"commands": commands_table},
    REFERENCE / "settings.md": {
        "settings": lambda: fields_table(Settings),
        "advanced": lambda: fields_table(Settings, advanced=True),
        "faults": lambda: fields_table(FaultSettings),
    },
    REFERENCE / "limits.md": {"limits": limits_table},
    REFERENCE / "hazards.md": {"hazards": hazards_table},
    REFERENCE / "errors.md": {"errors": errors_table},
    REFERENCE.parent / "how-to" / "troubleshoot.md": {"parked": parked_table},
    REFERENCE / "rules.md": {
        "rules": rules_table,
        **{name: partial(tested_table, name) for name in TESTED_TABLES},
    },
    REFERENCE / "telemetry.md": {"metrics": metrics_table, "events": events_table},
    PROTOCOL: {
        "transaction": transaction_table,
        "ledger": ledger_table,
        "run states": partial(transitions_table, RUN_TRANSITIONS),
        "phases": partial(transitions_table, STEP_TRANSITIONS),
    },
    FAILURES: {"failures": failures_table},
}


def with_tables(path: Path, page: str) -> str:
    """Return a page with its tables regenerated from the code.

    Raises:
        ValueError: the markers of a table are missing.
    """
    for name, table in TABLES[path].items():
        marked = re.compile(_MARKED.format(name=name), re.DOTALL)
        if len(marked.findall(page)) != 1:
            raise ValueError(
                f"{path.name}: the markers of the table {name!r} must appear exactly once"
            )
        page = marked.sub(lambda found, table=table: f"{found[1]}{table()}\n{found[2]}", page)  # type: ignore[misc]
    return page


def main(arguments: Sequence[str] | None = None) -> int:
    """Write the tables, or with `--check` only say which pages differ (exit code 1)."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--check", action="store_true", help="write nothing; exit 1 if a page differs from the code"
    )
    check = parser.parse_args(arguments).check
    differing = False
    for path in TABLES:
        page = path.read_text()
        written = with_tables(path, page)
        if written != page:
            differing = True
            sys.stdout.write(f"{path.name}: {'differs from the code' if check else 'written'}\n")
            if not check:
                path.write_text(written)
    return 1 if check and differing else 0


def _argument(argument: Any) -> str:
    if " " in (argument.metavar or ""):
        return str(argument.metavar)
    name = str(argument.metavar or argument.name.upper()).strip("[].")
    name = name if argument.required else f"[{name}]"
    return f"{name}..." if argument.nargs == -1 else name


def _name(state: TransactionState | RowState | None) -> str:
    return "-" if state is None else state.name


def _sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."


def _table(header: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    titles = list(header)
    lines = ["| " + " | ".join(titles) + " |", "|" + "---|" * len(titles)]
    lines += ["| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |" for row in rows]
    return "\n".join(lines)


if __name__ == "__main__":
    sys.exit(main())
