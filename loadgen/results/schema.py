"""The result of a load, as `raytx load --json` prints it and `--save` stores it."""

import json
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from math import ceil
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, Self

from hdrh.histogram import HdrHistogram
from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    PrivateAttr,
    StrictFloat,
    StrictInt,
    ValidationError,
    field_validator,
    model_validator,
)

from raytx.admin.number_text import plain_number
from raytx.definitions.definition import describe
from raytx.definitions.settings import FaultSettings
from raytx.errors import DefiniteError, invalid_input
from raytx.loadgen.clients.ended_orders import EndedOrder
from raytx.loadgen.workloads.workload import Answer
from raytx.values.text_files import UnreadableFileError, read_text

_FILE_BYTES_MAX = 64 * 1024 * 1024

RESULT_SCHEMA: Final = 2


class _Part(BaseModel):
    model_config = ConfigDict(extra="allow", frozen=True)


class _Version(BaseModel):
    """The fields that all versions of the schema share."""

    schema_version: int


class SecondResult(_Part):
    """One second of the run; outcomes count in the second in which they arrived.

    `offered` is 0 in a closed loop. `busy` is the fraction of the machine's processors that were in
    use. Both `cpu_share` and `busy` cover the whole second. If the CPU usage is unknown,
    `cpu_share` is empty and `busy` is null. So are the latencies of a second without outcomes.
    """

    at_s: int
    offered: int
    committed: int
    aborted: int
    rejected: int
    unknown: int
    in_flight: int
    p50_ms: float | None
    p99_ms: float | None
    max_ms: float | None
    # The number of processors that each role used.
    cpu_share: dict[str, float]
    busy: float | None
    committed_p50_ms: float | None = None
    committed_p99_ms: float | None = None
    aborted_p50_ms: float | None = None
    aborted_p99_ms: float | None = None


class FaultResult(_Part):
    """One fault of the timeline. `begin_s` and `end_s` count from the start of the run.

    `Recovery` defines the codes, and the times that count from `end_s`. `failure` says why the
    fault fails the run, if it does.
    """

    fault: str
    kind: str
    actor: str
    begin_s: float
    end_s: float
    strikes: int
    aborted_by_code: dict[str, int] = {}
    rejected_by_code: dict[str, int] = {}
    first_commit_s: float | None = None
    backlog_gone_s: float | None = None
    failure: str = ""


class MarkResult(_Part):
    """An event of the deployment; `at_s` counts from the start of the run."""

    at_s: float
    what: str


class RateResult(_Part):
    """One rate that a capacity search tried. A rate of 0 marks the initial closed loop.

    `told_per_s` counts orders with an outcome, and `refused` counts orders that were rejected or
    had no outcome. A rate holds if no order was refused, as many orders ended as arrived, p99 was
    within the bound, and the load made no more than a few orders abort.
    """

    rate_per_s: float
    told_per_s: float
    p99_ms: float
    refused: int
    holds: bool
    aborted: int = 0


class CapacityResult(_Part):
    """A capacity search; `rate_per_s` is the highest rate that held in two runs."""

    p99_ms_max: float
    rate_per_s: float
    steps: list[RateResult]


class LoadResult(_Part):
    """The result of a load test, whose attributes are the fields of `raytx load --json`.

    Check `ok` first. The headline is `committed_per_s`, and `timeline` has each fault's recovery.
    """

    schema_version: int
    ok: bool
    run: str
    workload: str
    orders: int
    committed: int
    aborted: int
    aborted_by_code: dict[str, int]
    rejected: int
    rejected_by_code: dict[str, int]
    unknown: int
    unknown_later: dict[str, int]
    wall_s: float
    window_s: float
    orders_per_s: float
    latency_ms: dict[str, float]
    latency_histogram: str
    cpu_us_per_order: dict[str, float]
    processors: int
    restarts: int
    repeats: int
    wrong_outcomes: list[str]
    wrong_outcomes_count: int
    audit: dict[str, Any]
    history: dict[str, Any]
    seed: int
    settings: dict[str, Any]
    notes: list[str]
    chaos: dict[str, Any] | None
    capacity: CapacityResult | None
    seconds: list[SecondResult]
    marks: list[MarkResult]
    # The p99 and maximum of the generator's own delay. The field is None for a closed loop and in
    # older results.
    lateness_ms: dict[str, float] | None = None
    # Number of orders in the histogram whose latency is a lower bound.
    latency_censored: int = 0
    bugs_by_code: dict[str, int] = {}
    lines: int | None = None
    units: int | None = None
    amount_minor: int | None = None
    rows: dict[str, Any] | None = None
    returns: dict[str, Any] | None = None
    # The start of the run (ISO 8601 with the machine's UTC offset) and the machine's host name.
    # Both are empty in older results.
    began_at: str = ""
    machine: str = ""
    # The fields of a `Bottleneck`; None in older results.
    limit: dict[str, Any] | None = None
    # For an older result, this is estimated from the share of the orders that committed.
    committed_per_s: float = 0.0
    # These three are None in older results. The latencies are empty without such orders.
    committed_latency_ms: dict[str, float] | None = None
    aborted_latency_ms: dict[str, float] | None = None
    step_retries: dict[str, int] | None = None
    timeline: list[FaultResult] = []
    failures: list[str] = []
    interrupted: bool = False
    # A saved result does not have its orders.
    _orders: Sequence[EndedOrder] = PrivateAttr(default=())

    @classmethod
    def of(cls, plain: dict[str, Any], orders: Sequence[EndedOrder]) -> Self:
        result = cls.model_validate(plain)
        result._orders = orders  # noqa: SLF001 - an instance of this class
        return result

    @model_validator(mode="before")
    @classmethod
    def _estimate_committed_rate(cls, plain: Any) -> Any:
        # The validation of the fields reports any that are missing or wrong.
        with suppress(KeyError, TypeError, ZeroDivisionError):
            share = plain["committed"] / (plain["committed"] + plain["aborted"])
            return {"committed_per_s": round(plain["orders_per_s"] * share, 1), **plain}
        return plain

    def __repr__(self) -> str:
        return f"LoadResult(run={self.run!r}, ok={self.ok}, committed_per_s={self.committed_per_s})"

    __str__ = __repr__

    def order_rows(self) -> list[dict[str, Any]]:
        """Return a row for each order, the earliest first, as `pandas.DataFrame` takes them.

        The columns are `run`, `key`, `flow`, `began_s`, `ended_s`, `latency_ms`, `outcome`, `code`,
        `service` and `warm_up`. Times count from the start of the run. The outcome is "committed",
        "aborted", "rejected" or "unknown", and `service` is the service that caused an abort.
        """
        warm_up_s = self.settings.get("warm_up_s") or 0
        outcomes = {answer: answer.name.lower() for answer in Answer}
        return [
            {
                "run": self.run,
                "key": order.key,
                "flow": order.flow,
                "began_s": round(order.began_s, 6),
                "ended_s": round(order.ended_s, 6),
                "latency_ms": order.latency_ms,
                "outcome": outcomes[order.answer],
                "code": order.code,
                "service": order.service,
                "warm_up": order.began_s < warm_up_s,
            }
            for order in sorted(self._orders, key=attrgetter("began_s"))
        ]

    def second_rows(self) -> list[dict[str, Any]]:
        """Return a row for each second, as `pandas.DataFrame` takes them.

        The columns are `run`, the counts and latencies of `seconds`, `cpu_ROLE` for each role, and
        `faults`, which names the faults of the timeline that were on in that second.
        """
        roles = sorted({role for second in self.seconds for role in second.cpu_share})
        faults = defaultdict[int, list[str]](list)
        for fault in filter(attrgetter("strikes"), self.timeline):
            first = int(fault.begin_s)
            for at_s in range(first, max(first + 1, ceil(fault.end_s))):
                faults[at_s].append(fault.fault)
        return [
            {
                "run": self.run,
                **second.model_dump(exclude={"cpu_share"}),
                **{f"cpu_{role}": second.cpu_share.get(role) for role in roles},
                "faults": " ".join(faults[second.at_s]),
            }
            for second in self.seconds
        ]

    @property
    def simulated_failures(self) -> dict[str, Any]:
        """The failures that were on for the whole run, by names such as `payment.decline`."""
        faults = self.settings.get("deployment", {}).get("faults") or {}
        off = FaultSettings(seed=self.seed).model_dump()
        return {
            f"{service}.{name}": value
            for service, values in faults.items()
            for name, value in values.items()
            if value != off.get(name)
        }

    @property
    def latency_of_commits_ms(self) -> dict[str, float]:
        # An older result has only the latency of all orders.
        return self.latency_ms if self.committed_latency_ms is None else self.committed_latency_ms

    @property
    def failed_share(self) -> float:
        return (self.aborted + self.rejected + self.unknown) / (self.orders or 1)

    @property
    def why_not_ok(self) -> list[str]:
        # An older result has no `failures`, so its reasons come from its checks.
        if self.ok or self.failures:
            return self.failures
        worst = (self.audit.get("worst_violation"), self.history.get("worst"))
        return self.wrong_outcomes or [str(text) for text in worst if text] or ["see the notes"]

    @property
    def shards(self) -> int | None:
        shards: int | None = self.settings.get("deployment", {}).get("shards")
        return shards

    @property
    def load(self) -> str:
        """The rate of an open loop, or else the number of orders in flight."""
        if rate := self.settings.get("rate_per_s"):
            return f"{plain_number(rate, 6)} a second"
        concurrency = self.settings.get("concurrency")
        return f"{concurrency:,} in flight" if concurrency else ""


class _Sweep(BaseModel):
    runs: list[dict[str, Any]] = Field(min_length=1)


def read_results(path: Path) -> list[LoadResult]:
    """Read the result, or the results of a sweep, that `--json` or `--save` wrote.

    Raises:
        DefiniteError: E_INVALID_INPUT when the file is not a result, or has a schema that this
            version does not know.
    """
    plain = _read_json(path)
    try:
        version = _Version.model_validate(plain).schema_version
        if version != RESULT_SCHEMA:
            raise _invalid(path, f"has schema {version}, but this version supports {RESULT_SCHEMA}")
        runs = _Sweep.model_validate(plain).runs if "runs" in plain else [plain]
        found = [LoadResult.model_validate(run) for run in runs]
        for run in runs:
            _Interpreted.model_validate(run)
    except ValidationError as error:
        raise _invalid(path, f"is not a result of raytx load: {describe(error)}") from None
    return found


class _InterpretedLatency(BaseModel):
    p50: float
    p99: float


class _InterpretedDeployment(BaseModel):
    shards: StrictInt | None = None
    faults: dict[str, dict[str, float]] | None = None


class _InterpretedSettings(BaseModel):
    warm_up_s: StrictFloat | None = None
    concurrency: StrictInt | None = None
    rate_per_s: StrictFloat | None = None
    at: list[str] | None = None
    deployment: _InterpretedDeployment = _InterpretedDeployment()


class _Interpreted(BaseModel):
    """Validates the free-form fields that the page and the comparison interpret."""

    settings: _InterpretedSettings
    latency_histogram: str
    latency_ms: _InterpretedLatency
    began_at: str = ""

    @field_validator("latency_histogram")
    @classmethod
    def _check_histogram(cls, text: str) -> str:
        try:
            HdrHistogram.decode(text)
        except Exception:  # noqa: BLE001 - the library's errors have no common base
            raise ValueError("it is truncated or has been modified") from None
        return text

    @field_validator("began_at")
    @classmethod
    def _check_time(cls, text: str) -> str:
        if text:
            datetime.fromisoformat(text)
        return text


def _read_json(path: Path) -> Any:
    try:
        text = read_text(path, _FILE_BYTES_MAX)
    except UnreadableFileError as error:
        raise _invalid(path, str(error)) from None
    if not text.strip():
        raise _invalid(path, "is empty: name a file that --save has written")
    try:
        return json.loads(text)
    except RecursionError:
        raise _invalid(path, "is not a result of raytx load: it is nested too deeply") from None
    except ValueError as error:
        raise _invalid(path, f"is not a result of raytx load: not JSON: {error}") from None


def _invalid(path: Path, problem: str) -> DefiniteError:
    return invalid_input(f"{path} {problem}")
