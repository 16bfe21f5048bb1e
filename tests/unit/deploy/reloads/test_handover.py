"""A reload reports which code is deployed, and whether it serves."""

import pytest

from raytx.deploy.reloads.handover import deploy_or_return


@pytest.mark.parametrize(
    ("runs", "old_fails", "report", "has_returned"),
    [
        ("aa", "", "the old code keeps running: no room", False),
        ("abb", "migrated", "The old code cannot return: migrated", False),
        ("abc", "", "the old code is running again: no room", True),
        ("abc", "migrated", "not all of it is serving either: migrated", True),
    ],
)
def test_a_failed_reload_says_what_runs(runs, old_fails, report, has_returned) -> None:
    result = deploy_or_return(lambda: "no room", lambda: old_fails, iter(runs).__next__)
    assert report in result.problem
    assert result.has_returned is has_returned
