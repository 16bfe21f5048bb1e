"""Random calls of a session leave the same rows in a step as without raytx, and none on abort."""

from contextlib import closing, contextmanager, nullcontext
from functools import partial

import flask
import psycopg
import pytest
import sqlalchemy as sa
import sqlmodel
from django.db import connections
from flask_sqlalchemy import SQLAlchemy
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from databases.banks import sql
from databases.session_calls import (
    PURSES,
    SEEDS,
    Program,
    compare,
    compare_sessions,
    units_of,
    use_blocks,
    use_django,
    use_session,
)
from databases.stacks import (
    DRIVERS,
    AsyncOrm,
    Note,
    Orm,
    Plain,
    new_engine,
    service_on,
    without_raytx,
)
from django_setup import set_up_django
from raytx import DjangoService
from raytx.hazards.rules import HazardRules


@pytest.mark.parametrize("driver", DRIVERS)
def test_a_sessionmaker(url, steps_of, driver):
    engine = new_engine(url, driver)
    compare_sessions(steps_of(service_on(engine)), sessionmaker(engine))


def test_a_scoped_session_of_sqlmodel_on_a_copy_of_the_engine(url, steps_of):
    engine = new_engine(url, "psycopg")
    copy = engine.execution_options(logging_token="copy")
    sessions = scoped_session(sessionmaker(binds={Note: copy}, class_=sqlmodel.Session))
    compare_sessions(steps_of(service_on(engine)), sessions)


def test_flask_sqlalchemy(url, steps_of):
    site = flask.Flask("site")
    site.config["SQLALCHEMY_DATABASE_URI"] = new_engine(url, "psycopg2").url
    extension = SQLAlchemy(site)

    @contextmanager
    def request():
        with site.app_context():
            yield extension.session

    with site.app_context():
        steps = steps_of(service_on(extension.engine))
        steps.callback(extension.engine.dispose)
    compare_sessions(steps, request)


@pytest.mark.parametrize("kind", [Orm, AsyncOrm])
@pytest.mark.parametrize("inside", [nullcontext, lambda db: Session(bind=db.connection())])
def test_the_handlers_session_and_one_that_is_bound_to_it(url, steps_of, kind, inside):
    # The random calls may close the bound session without a commit.
    steps = steps_of(kind(url), HazardRules.of(["dropped_write"]))
    compare_sessions(steps, sessionmaker(new_engine(url, "psycopg")), inside)


def test_psycopg(url, steps_of):
    def use(calls, db):
        with closing(db):
            return use_blocks(db, db.transaction, iter(calls), may_end=True)

    compare(steps_of(Plain(url)), lambda calls: use(calls, psycopg.connect(url)), use)


def test_django(url, steps_of):
    set_up_django()
    connections.settings["east"]["OPTIONS"] = conninfo_to_dict(url)
    compare(
        steps_of(type("Site", (Plain, DjangoService), {"alias": "east"})()), use_django, use_django
    )


def test_a_session_that_is_bound_to_the_handlers_connection(url, steps_of):
    class Core(Plain):
        def transact_work(self, db: sa.Connection, request: int) -> None:
            db.execute(sa.select(Note))
            self.found = self.work(db)

    def use(calls, bind):
        # As in plain SQLAlchemy, its close keeps its writes, and its commit checks no key.
        own = [call for call in calls if call[0] not in ("close", "orphan")]
        return use_session(Session(bind), [*own, ("read", ""), ("rollback", "")])

    compare(steps_of(Core(url)), partial(use, bind=new_engine(url, "psycopg")), use)


@pytest.mark.parametrize("driver", DRIVERS)
def test_tasks_row_locks_local_settings_and_the_drivers_own_blocks(url, steps_of, driver):
    def run(groups, db=None):
        return Program(engine, groups, db).balance

    sql(url, PURSES)
    engine = new_engine(url, driver)
    steps = steps_of(service_on(engine, settings_outlast_commits=False))
    seeds = SEEDS[DRIVERS.index(driver) :: len(DRIVERS)]
    compare(steps, lambda groups: without_raytx(partial(run, groups)), run, units_of, seeds)


def test_the_comparison_notices_a_session_that_does_not_join(url, steps_of):
    steps = steps_of(Orm(url), HazardRules.of(["outside_write"]))
    with pytest.raises(AssertionError, match="note"):
        compare_sessions(steps, sessionmaker(new_engine(url, "psycopg")))
