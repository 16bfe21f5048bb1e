import pytest

import needs
from unit.tests.collected import Item


@pytest.mark.parametrize(
    ("markers", "is_in_gate"),
    [
        ([], True),
        (["needs_postgres"], False),
        (["needs_browser"], False),
        (["needs_postgres", "gate_on_postgres"], True),
        (["needs_postgres", "needs_ray", "gate_on_postgres"], False),
        (["needs_postgres", "needs_serializable", "gate_on_postgres"], False),
        (["needs_postgres", "needs_ray", "gate_on_ray"], True),
        (["needs_mysql", "needs_ray", "gate_on_ray"], False),
    ],
)
def test_the_gate_has_a_test_unless_it_needs_more_than_is_allowed(markers, is_in_gate):
    assert ("gate" in Item(*markers).markers) == is_in_gate


def test_a_fixture_says_what_its_tests_need():
    assert set(Item(fixtures=["tmp_path", "new_mysql"]).markers) == {"needs_mysql"}


def run(item):
    list(needs.pytest_runtest_call(item))


def test_a_fixture_that_is_requested_while_the_test_runs_needs_a_marker():
    run(Item("needs_postgres", late_fixtures=["postgres_installed"]))
    with pytest.raises(pytest.fail.Exception, match="needs_postgres"):
        run(Item(late_fixtures=["postgres_installed"]))


def test_a_server_that_the_test_starts_itself_needs_a_marker():
    with pytest.MonkeyPatch.context() as changed:
        changed.setattr(needs, "_started_programs", {"git", "redis-server"})
        run(Item("needs_redis"))
        with pytest.raises(pytest.fail.Exception, match="needs_redis"):
            run(Item("needs_postgres"))
