"""The result of a load, as `raytx load --json` prints it and `--save` stores it."""

import json
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from hdrh.histogram import HdrHistogram
from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    StrictFloat,
    StrictInt,
    ValidationError,
    field_validator,
)

from raytx.admin.number_text import plain_number
from raytx.definitions.definition import describe
from raytx.errors import DefiniteError, invalid_input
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


class MarkResult(_Part):
    """An event of the deployment; `at_s` counts from the start of the run."""

    at_s: float
    what: str


class RateResult(_Part):
    """One rate that a capacity search tried. A rate of 0 marks the initial closed loop.

    `told_per_s` counts orders with an outcome, and `refused` counts orders that were rejected or
    had no outcome. A rate holds if no order was refused, as many orders ended as arrived, and p99
    was within the bound.
    """

    rate_per_s: float
    told_per_s: float
    p99_ms: float
    refused: int
    holds: bool


class CapacityResult(_Part):
    """A capacity search; `rate_per_s` is the highest rate that held in two runs."""

    p99_ms_max: float
    rate_per_s: float
    steps: list[RateResult]


class LoadResult(_Part):
    """A finished run. Fields from later versions are kept, but an unknown schema is rejected."""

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


class _InterpretedSettings(BaseModel):
    warm_up_s: StrictFloat | None = None
    concurrency: StrictInt | None = None
    rate_per_s: StrictFloat | None = None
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
