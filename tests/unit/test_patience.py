from types import SimpleNamespace

import pytest

from raytx import patience


@pytest.mark.parametrize(("slowdown", "seconds"), [(1, 10), (8, 80)])
def test_a_limit_grows_with_the_load_and_starts_over_at_progress(monkeypatch, slowdown, seconds):
    now_s = 0
    monkeypatch.setattr(patience, "time", SimpleNamespace(monotonic=lambda: now_s))
    monkeypatch.setattr(patience, "slowdown", lambda: slowdown)
    limit = patience.Patience(10)
    for _ in range(2):
        now_s += seconds - 1
        assert not limit.is_over()
        now_s += 1
        assert limit.is_over()
        limit.renew()


@pytest.mark.parametrize(
    ("tasks", "expected"), [(0, 1), (8_000, 8), (10**6, patience.SLOWDOWN_MAX)]
)
def test_the_slowdown_is_the_load_per_processor_within_bounds(monkeypatch, tasks, expected):
    system = SimpleNamespace(getloadavg=lambda: [tasks], cpu_count=lambda: 1_000)
    monkeypatch.setattr(patience, "os", system)
    assert patience.stretched(2) == 2 * expected
