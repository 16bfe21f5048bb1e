"""Collecting, reading and exporting metrics."""

from __future__ import annotations

from itertools import pairwise

import pytest

from raytx.histogram import BOUNDS, BOUNDS_OF_COMMITS_MS, FINE_BOUNDS, Histogram
from raytx.orchestrator.core.counters import CODES_MAX, OTHER, Counts
from raytx.telemetry.export import Exporter, Labels, samples
from raytx.telemetry.metrics import MetricsSnapshot, MetricsWindow, quantile, series, total
from raytx.wire.statuses import ActorStatus


def reading(
    at_ms: int, committed: int, *, since_ms: int = 0, took: list[int] | None = None
) -> dict:
    figures = MetricsSnapshot(since_ms)
    figures.value("transactions", committed, saga="buy", outcome="committed", code="")
    figures.value("transactions", 1, saga="buy", outcome="aborted", code="NO_STOCK")
    histogram = Histogram()
    for value in took or []:
        histogram.observe(value)
    figures.histogram("decide_ms", histogram, saga="buy", outcome="committed")
    return figures.plain() | {"at_ms": at_ms}


def test_a_value_is_at_or_below_its_buckets_bound() -> None:
    histogram = Histogram((1, 10))
    for value in (0, 1, 2, 10, 11):
        histogram.observe(value)
    assert histogram.counts == [2, 2, 1]
    assert histogram.sum == 24


def test_a_quantile_is_the_bound_of_its_bucket() -> None:
    assert quantile([], 0.5) is None
    assert quantile([(1, 0), (10, 0)], 0.5) is None
    assert quantile([(1, 5), (10, 5)], 0.5) == 1
    assert quantile([(1, 5), (10, 5)], 0.51) == 10
    assert quantile([(1, 10), (10, 0)], 1.0) == 1


@pytest.mark.parametrize("value", [0, 0.013, 0.41, 1, 2, 11, 101, 30_001, 3_600_001, 10**10 + 1])
def test_no_quantile_is_far_from_the_real_value(value: float) -> None:
    figures = reading(0, 0, took=[value] * 10)
    (found,) = series(figures, "decide_ms")
    shown = [found[name] for name in ("p50", "p90", "p99", "max")]
    for one in (*shown, window(None, figures).quantile("decide_ms", 0.99)):
        assert value <= one <= value * 1.025


def test_the_fine_buckets_divide_the_coarse_ones() -> None:
    assert {*BOUNDS, *BOUNDS_OF_COMMITS_MS, *range(101)} <= set(FINE_BOUNDS)
    assert all(low < high <= low * 1.0251 for low, high in pairwise(FINE_BOUNDS[1:]))


def test_an_actor_without_fine_buckets_has_no_quantile() -> None:
    figures = reading(0, 0, took=[30_001])
    del figures["metrics"]["decide_ms"][0]["buckets"]
    assert window(None, figures).quantile("decide_ms", 0.5) is None


def test_codes_beyond_the_limit_share_one_series() -> None:
    counts = Counts()
    for number in range(CODES_MAX + 5):
        counts.decide("buy", f"SKU_{number}", 1)
    counts.end("buy", "ANOTHER", 1)
    assert len(counts.decided) == CODES_MAX + 1
    assert sum(counts.decided["buy", OTHER].counts) == 5
    assert list(counts.ended) == [("buy", OTHER)]


def test_a_negative_duration_adds_zero_to_a_sum() -> None:
    counts = Counts()
    counts.decide("buy", "", -5)
    counts.end("buy", "", -5)
    assert counts.decided["buy", ""].sum == counts.ended["buy", ""].sum == 0


@pytest.mark.parametrize(
    ("name", "labels"),
    [("transaction", {}), ("open", {"saga": "buy"}), ("transactions", {"saga": "buy"})],
)
def test_a_name_or_label_that_is_not_in_the_registry_is_refused(
    name: str, labels: dict[str, str]
) -> None:
    with pytest.raises((KeyError, AssertionError)):
        MetricsSnapshot(0).value(name, 1, **labels)


def test_labels_carry_no_secret() -> None:
    figures = MetricsSnapshot(0)
    figures.value("retries", 1, service="payment", code="tok_visa4242 declined")
    (found,) = series(figures.plain(), "retries")
    assert "tok_" not in str(found)


def test_labels_are_short_ascii_and_colliding_labels_are_summed() -> None:
    figures = MetricsSnapshot(0)
    figures.value("retries", 1, service="payment", code="Zahlung ungültig")
    figures.value("retries", 2, service="payment", code="x" * 70 + "1")
    figures.value("retries", 3, service="payment", code="x" * 70 + "2")
    assert {one["code"]: one["value"] for one in series(figures.plain(), "retries")} == {
        "Zahlung ung\\xfcltig": 1,
        "x" * 64: 5,
    }


def window(before: dict | None, after: dict) -> MetricsWindow:
    return MetricsWindow.between(
        *([ActorStatus(name="shard-0", figures=one)] for one in (before, after))
    )


def test_a_rate_is_the_difference_of_two_readings() -> None:
    first = reading(1_000, 10)
    assert window(first, reading(3_000, 50)).rate("transactions", outcome="committed") == 20
    assert window(None, first).rate("transactions") is None
    assert window(first, first).rate("transactions") is None


def test_a_restarted_actor_counts_from_zero() -> None:
    found = window(reading(1_000, 1_000, took=[500]), reading(4_000, 6, since_ms=2_000, took=[5]))
    assert found.rate("transactions", outcome="committed") == 3
    assert found.quantile("decide_ms", 1) == 5


def test_a_quantile_between_two_readings_excludes_earlier_samples() -> None:
    before = reading(0, 0, took=[5_000] * 100)
    after = reading(1, 0, took=[5_000] * 100 + [2] * 10)
    assert window(before, after).quantile("decide_ms", 0.99) == pytest.approx(2, abs=0.1)
    assert window(None, after).quantile("decide_ms", 0.5) > 3_000
    assert window(before, before).quantile("decide_ms", 0.5) is None
    assert window(before, {}).quantile("decide_ms", 0.5) is None
    assert total(after, "decide_ms") == 110


class RecordingSink:
    """A sink that keeps what is exported to it."""

    def __init__(self) -> None:
        self.added: dict[tuple, float] = {}
        self.set_to: dict[tuple, float] = {}

    def add(self, name: str, labels: Labels, amount: float) -> None:
        assert amount > 0
        key = (name, *sorted(labels.items()))
        self.added[key] = self.added.get(key, 0) + amount

    def set(self, name: str, labels: Labels, value: float) -> None:
        self.set_to[name, *sorted(labels.items())] = value


async def test_a_counter_is_exported_once() -> None:
    readings = iter(
        [
            reading(0, 10, took=[2, 40]),
            reading(1, 10, took=[2, 40]),
            reading(2, 12, took=[2, 40, 2_500]),
        ]
    )
    reported = RecordingSink()
    exporter = Exporter({"actor": "shard-0"}, lambda: next(readings), reported)
    for _ in range(3):
        await exporter.flush()
    assert (
        reported.added[
            "raytx_transactions",
            ("actor", "shard-0"),
            ("code", ""),
            ("outcome", "committed"),
            ("saga", "buy"),
        ]
        == 12
    )
    bucket = {
        key: amount for key, amount in reported.added.items() if key[0] == "raytx_decide_ms_bucket"
    }
    by_bound = {dict(key[1:])["le"]: amount for key, amount in bucket.items()}
    assert by_bound["3"] == 1
    assert by_bound["70"] == 2
    assert by_bound["3000"] == 3
    assert by_bound["+Inf"] == 3
    # Every other bucket boundary is omitted.
    assert "2" not in by_bound
    assert "1" not in by_bound
    assert [
        amount for key, amount in reported.added.items() if key[0] == "raytx_decide_ms_count"
    ] == [3]


async def test_a_gauge_may_fall() -> None:
    reported = RecordingSink()
    values = iter([5, 3])

    def gather() -> dict:
        figures = MetricsSnapshot(0)
        figures.value("open", next(values))
        return figures.plain()

    exporter = Exporter({"actor": "shard-0"}, gather, reported)
    await exporter.flush()
    await exporter.flush()
    assert reported.set_to == {("raytx_open", ("actor", "shard-0")): 3}


def test_samples_of_a_histogram_are_cumulative() -> None:
    found = [
        (name, labels["le"], value)
        for name, labels, value, _ in samples(reading(0, 0, took=[1, 3])["metrics"])
        if name.endswith("_bucket")
    ]
    assert found[:3] == [
        ("raytx_decide_ms_bucket", "1", 1),
        ("raytx_decide_ms_bucket", "3", 2),
        ("raytx_decide_ms_bucket", "7", 2),
    ]
    assert found[-1][1:] == ("+Inf", 2)
