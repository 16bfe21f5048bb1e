"""The random programs that test a step's lending give the same results in a request."""

from functools import partial

import pytest
from sqlalchemy.orm import sessionmaker

from databases.banks import sql
from databases.session_calls import (
    PURSES,
    SEEDS,
    Program,
    compare,
    compare_sessions,
    units_of,
    use_django,
)
from databases.stacks import new_engine, without_raytx
from web_middleware.sites import DJANGO_STACKS, ENGINE_STACKS


@pytest.mark.parametrize("stack", ENGINE_STACKS)
def test_a_sessionmaker(site_of, stack):
    site = site_of(stack)
    compare_sessions(site, sessionmaker(site.engine))


@pytest.mark.parametrize("stack", DJANGO_STACKS)
def test_django(site_of, stack):
    compare(site_of(stack), use_django, use_django)


@pytest.mark.parametrize("stack", ENGINE_STACKS)
def test_tasks_row_locks_local_settings_and_the_drivers_own_blocks(url, site_of, stack):
    def run(groups, _db=None):
        return Program(site.engine, groups).balance

    sql(url, f"SET ROLE shop; {PURSES}")
    site, seeds = site_of(stack), SEEDS[ENGINE_STACKS.index(stack) :: len(ENGINE_STACKS)]
    compare(site, lambda groups: without_raytx(partial(run, groups)), run, units_of, seeds)


def test_the_comparison_notices_a_session_that_does_not_join(url, site_of):
    with pytest.raises(AssertionError, match="outside its step"):
        compare_sessions(site_of("flask psycopg"), sessionmaker(new_engine(url, "psycopg")))
