import sys

from raytx.app_code.cpu_limit import CpuLimit
from raytx.testing.contract.side_effects import NondeterminismCheck


def test_a_wait_for_the_time_limits_own_thread_is_not_blamed_on_the_flow():
    limit = CpuLimit()
    check = NondeterminismCheck(sleeps=True)

    def end_the_measurement_at_a_sleep(frame, event, called):
        check._note(frame, event, called)
        limit._is_checking &= getattr(called, "__name__", "") != "sleep"

    limit._is_checking = True
    check.run(lambda: sys.setprofile(end_the_measurement_at_a_sleep) or limit.call(1, int))
    assert check.first_use() == ""
