"""Jobs run wherever there is a free process, but count only in their order."""

import os
from functools import cache, partial

import pytest

from cpu.testing.simulation import job_bench
from polling import until
from raytx.app_code.user_code import tracebacks_collected
from raytx.testing.simulation.databases.real_jobs import RealJobs


@pytest.fixture
def jobs():
    shared = RealJobs(cache(job_bench.databases))
    with shared.with_workers(1, job_bench.opened):
        yield shared


def submitted(jobs, folder, **work):
    """Submit jobs by flow, and wait until the worker has begun the first."""
    found = jobs.submit((flow, partial(one, folder)) for flow, one in work.items())
    until((folder / next(iter(work))).exists)
    return found


def test_this_process_runs_later_jobs_while_it_waits_for_a_worker(jobs, tmp_path):
    waiting = partial(job_bench.named, after="second")
    both = submitted(jobs, tmp_path, first=waiting, second=job_bench.named)
    with tracebacks_collected() as tracebacks:
        assert list(jobs.results(both)) == ["first", "second"]
    assert list(tracebacks.values()) == ["first", "second"]
    assert all(map(jobs.real().databases["store"].errors.has_accepted, ("first", "second")))
    is_here = [(tmp_path / flow).read_text() == str(os.getpid()) for flow in ("first", "second")]
    assert is_here == [False, True]


def test_the_jobs_after_the_last_one_leave_no_trace_and_end_early(jobs, tmp_path):
    waiting = partial(job_bench.named, after="third")
    three = submitted(
        jobs, tmp_path, first=waiting, second=job_bench.named, third=job_bench.endless
    )
    with tracebacks_collected() as tracebacks:
        assert list(jobs.results(three, lambda flow: flow == "first")) == ["first"]
    assert list(tracebacks.values()) == ["first"]
    assert not jobs.real().databases["store"].errors.has_accepted("second")


def test_an_error_arises_in_this_process(jobs, tmp_path):
    with pytest.raises(LookupError, match=str(os.getpid())):
        list(jobs.results(submitted(jobs, tmp_path, first=job_bench.raising)))


def test_this_process_takes_over_from_a_dead_worker(jobs, tmp_path):
    (tmp_path / "test").write_text(str(os.getpid()))
    both = submitted(jobs, tmp_path, first=job_bench.dying, second=job_bench.dying)
    assert list(jobs.results(both)) == ["first", "second"]
