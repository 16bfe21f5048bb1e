"""Parse the option texts of `raytx load`."""

from __future__ import annotations

import re
from decimal import Decimal, InvalidOperation
from pathlib import Path
from typing import Any

from raytx.loadgen.clients.arrival_columns import COUNT, TIME
from raytx.loadgen.clients.arrivals import Arrivals, Schedule, read_arrivals
from raytx.loadgen.tables.table import TableFormat, plain_name
from raytx.loadgen.workloads.online_retail_csv import COLUMNS
from raytx.orchestrator.errors import DefiniteError, ErrorCode

DURATION_S = 10.0
BOUND_MS = 100.0
STEP_WARM_UP_S = 1.0
_FAULT = re.compile(r"([a-z][a-z0-9_]*)\.([a-z][a-z_]*)=([0-9.]+)")


def parse_faults(texts: list[str]) -> dict[str, dict[str, Any]]:
    """Return simulated failures by service from texts such as `payment.decline=0.05`.

    Which services and failures exist is checked with the settings.

    Raises:
        DefiniteError: E_CONFIG.
    """
    faults: dict[str, dict[str, Any]] = {}
    for text in texts:
        found = _FAULT.fullmatch(text)
        try:
            service, failure, number = found.groups() if found else ("", "", "")
            value = int(number) if number.isdigit() else float(number)
        except ValueError:
            raise DefiniteError(
                ErrorCode.CONFIG,
                f"--fault: {text!r} is not like payment.decline=0.05 (service.failure=number)",
            ) from None
        faults.setdefault(service, {})[failure] = value
    return faults


def parse_share(text: str | None) -> Decimal | None:
    """Return a share such as 0.9 as an exact number.

    Raises:
        DefiniteError: E_INVALID_INPUT.
    """
    try:
        return None if text is None else Decimal(text)
    except InvalidOperation:
        raise DefiniteError(
            ErrorCode.INVALID_INPUT, f"--stock-share: {text!r} is not a number such as 0.9"
        ) from None


def parse_search(
    p99_ms: float | None, warm_up_s: float | None, *, find: bool
) -> tuple[float | None, float]:
    """Return the p99 bound of a capacity search (None: no search) and the warm-up in seconds.

    The warm-up is 1 s for the steps of a search, else 0, unless it is given.

    Raises:
        DefiniteError: E_INVALID_INPUT.
    """
    if find:
        return (
            BOUND_MS if p99_ms is None else p99_ms,
            STEP_WARM_UP_S if warm_up_s is None else warm_up_s,
        )
    if p99_ms is not None:
        raise DefiniteError(
            ErrorCode.INVALID_INPUT,
            "--p99-ms is the bound of --find-capacity: give that too, or drop it",
        )
    return None, warm_up_s or 0.0


def parse_columns(texts: list[str]) -> dict[str, str]:
    """Return names of columns in a user's table by their standard name, from `CustomerID=Kunde`.

    Raises:
        DefiniteError: E_INVALID_INPUT.
    """
    known = {plain_name(name): name for name in (*COLUMNS, TIME, COUNT)}
    found: dict[str, str] = {}
    for text in texts:
        wanted, _, name = text.partition("=")
        if plain_name(wanted) not in known or not name.strip():
            message = (
                f"--column: {text!r} is not like CustomerID=Kunde; before the = must be one of "
                f"{', '.join(known.values())}"
            )
            raise DefiniteError(ErrorCode.INVALID_INPUT, message)
        found[known[plain_name(wanted)]] = name.strip()
    return found


def parse_arrivals(
    rate: float | None,
    duration_s: float | None,
    seed: int,
    *,
    warm_up_s: float = 0.0,
    trace: Path | None = None,
    table: TableFormat | None = None,
) -> Schedule | None:
    """Return the arrivals of an open loop where a rate or a file is given, else None.

    Without a duration they last 10 s, or as long as recorded.

    Raises:
        DefiniteError: E_INVALID_INPUT.
    """
    if trace is not None:
        return read_arrivals(
            trace,
            rate_per_s=rate,
            duration_s=duration_s and duration_s + warm_up_s,
            seed=seed,
            form=table,
        )
    if rate is None:
        return None
    return Arrivals(rate, (DURATION_S if duration_s is None else duration_s) + warm_up_s, seed)
