"""How the command that queries a real Prometheus reads snapshots and answers."""

from __future__ import annotations

import pytest

from chaos.dashboard_queries import BAD, Answer, open_metrics, queries


def test_the_samples_of_a_series_are_consecutive_in_time() -> None:
    late = ('# TYPE a gauge\na 2\nb{c="d e"} 5\n', 20.0)
    early = ("a 1\n", 10.0)
    assert open_metrics([late, early]) == 'a 1 10.000\na 2 20.000\nb{c="d e"} 5 20.000\n# EOF\n'


@pytest.mark.parametrize(
    ("answer", "bad"),
    [
        (Answer("", "rate(ray_raytx_open[1m])", 2), False),
        (Answer("", "rate(ray_raytx_open[1m])", 0), True),
        # There were no retries.
        (Answer("", "rate(ray_raytx_retries_total[1m])", 0, selects_all=False), False),
        (Answer("", "rate(ray_raytx_open)", 0, "expected type range vector"), True),
    ],
)
def test_an_empty_query_result_fails_if_data_was_expected(answer: Answer, bad: bool) -> None:
    assert answer.verdict.startswith(BAD) is bad


def test_no_query_has_an_unresolved_variable() -> None:
    found = list(queries())
    assert len(found) > 30
    assert not [expression for _, expression in found if "$" in expression]
