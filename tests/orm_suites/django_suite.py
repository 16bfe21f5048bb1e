"""Runs the apps that the arguments name, from the folder `tests` of Django's source."""

import sys
from contextlib import ExitStack
from unittest import SkipTest

import django
import psycopg
from django.conf import settings
from django.core.management import call_command
from django.db import connection
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import TransactionManagementError
from django.test import TestCase, TransactionTestCase
from django.test.runner import DiscoverRunner
from psycopg.conninfo import conninfo_to_dict

from orm_suites.recorder import REFUSALS, URL, Recorder
from raytx import DjangoService, Refused

# In this app, `setUp` opens the transactions that the tests are about.
SETS_UP_IN_STEP = "transactions."
# The thread of this test waits for a row that the step has locked, until the flow's deadline.
BLOCKS_ITSELF = "test_updates_in_transaction"
recorder = Recorder(SkipTest, passes_through=TransactionManagementError)


class Suite(DjangoService):
    name = "suite"
    alias = "default"
    transaction_isolation = "READ COMMITTED"
    commits_last = False
    refusals = REFUSALS

    def transact_run(self, db: psycopg.Connection, number: int) -> Refused | None:
        with connection.execute_wrapper(note_statement):
            return recorder.handle()


class Runner(DiscoverRunner):
    def setup_databases(self, **_):
        call_command("migrate", run_syncdb=True, verbosity=0)
        recorder.start(Suite())

    def teardown_databases(self, *_, **__):
        recorder.stop()

    def run_checks(self, databases):
        """Django's test models break some of its checks on purpose."""


def note_statement(execute, *arguments):
    recorder.has_joined = True
    return execute(*arguments)


def set_up(test):
    if not test.id().startswith(SETS_UP_IN_STEP):
        test.setUp()


def call_test(test, method):
    def with_set_up():
        with ExitStack() as stack:
            test.addCleanup = stack.callback
            test.setUp()
            stack.callback(test.tearDown)
            test.tearDown = lambda: None
            method()

    if test.id().endswith(BLOCKS_ITSELF):
        raise SkipTest("its thread waits for the step")
    # The handler runs in another thread than `setUp`.
    for value in vars(test).values():
        if isinstance(value, BaseDatabaseWrapper):
            value.inc_thread_sharing()
    recorder.record(test.id(), with_set_up if test.id().startswith(SETS_UP_IN_STEP) else method)


def main(apps):
    options = conninfo_to_dict(URL)
    database = {"NAME": options["dbname"], "USER": options["user"], "HOST": options["host"]}
    settings.configure(
        DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}},
        INSTALLED_APPS=apps,
        DEFAULT_AUTO_FIELD="django.db.models.AutoField",
        USE_TZ=False,
    )
    django.setup()
    # A TestCase then commits its fixtures, so that the step can see them.
    TestCase._databases_support_transactions = classmethod(lambda _: False)
    TransactionTestCase._callSetUp = set_up
    TransactionTestCase._callTestMethod = call_test
    return Runner(verbosity=2).run_tests(apps)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
