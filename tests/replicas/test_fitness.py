"""A standby checks its code as strictly as a deploy does."""

# ruff: noqa: F811 - the tests take imported fixtures

from contextlib import closing

import pytest

from raytx.deploy.check.app_definitions import definitions_of, stored_definitions
from raytx.deploy.check.check_process import Release
from raytx.deploy.replicas.election import Fitness
from system.deploy.check.hostel_releases import APP, hostel  # noqa: F401 - a fixture

CHARGE = "    def prepare_charge("
MIGRATION = """
    def replace_values(key, value):
        return {key: %d}

    state_migrations = [replace_values]

    def audit(self, state, rows, *, purged=False):
        from raytx import ServiceAudit

        return ServiceAudit({}, [] if all(state.values()) else ["the money is gone"])

"""


@pytest.mark.parametrize("value", [0, 1])
def test_a_standby_is_unfit_if_its_migration_fails_the_audit(hostel, value):
    hostel.run("ends", edits=(("return Receipt.", 'state["total"] = 1; return Receipt.'),))
    own = definitions_of(hostel.load((CHARGE, MIGRATION % value + CHARGE)), APP, "")
    with closing(Fitness(hostel.place, Release(APP, "", [str(hostel.folder)]), own)) as fitness:
        fitness.follow(stored_definitions(hostel.place))
        for is_served in (True, False):
            assert fitness.fits(is_served=is_served) == bool(value), fitness.problem
        assert value or "the money is gone" in fitness.problem
