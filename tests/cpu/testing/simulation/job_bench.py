"""Jobs for `RealJobs` that need no database. The workers import this module."""

import os
from contextlib import contextmanager
from types import SimpleNamespace

from polling import until
from raytx.app_code.user_code import add_tracebacks
from raytx.testing.budget import checkpoint
from raytx.testing.contract.databases.handler_errors import HandlerErrors


def databases():
    database = SimpleNamespace(errors=HandlerErrors())
    return SimpleNamespace(
        surveys={}, databases={"store": database}, workload_of=str, notes_on_databases=list
    )


@contextmanager
def opened():
    yield databases()


def named(folder, flow, real, *, after=""):
    """Leave each kind of trace, and a file. With `after`, first wait for another job's file."""
    (folder / flow).write_text(str(os.getpid()))
    until(lambda: not after or (folder / after).exists())
    real.surveys[flow,] = flow
    real.databases["store"].errors._accepted.add(flow)
    add_tracebacks({(flow,): flow})
    return flow


def endless(folder, flow, _real):
    (folder / flow).touch()
    until(lambda: checkpoint("one more run"))


def raising(folder, flow, _real):
    (folder / flow).touch()
    raise LookupError(os.getpid())


def dying(folder, flow, _real):
    (folder / flow).touch()
    if os.getpid() != int((folder / "test").read_text()):
        os._exit(1)
    return flow
