"""The clauses around an await, as the running version of Python compiles them."""

import pytest

from raytx.orchestrator.compatibility.clauses import Clause, clauses_around

MODULE = """
import decimal, types
from contextlib import *
class Failure(BaseException): ...
helpers = types.SimpleNamespace(SOME=(KeyError, Failure), ALL=BaseException, Failure=KeyError)

@types.coroutine
def pause():
    yield

@contextmanager
def ignoring(kind):
    try: yield
    except kind: pass

@asynccontextmanager
async def tidy():
    try: yield
    finally: len("")

class Timer(AbstractContextManager):
    def __exit__(self, *_): self.ended = True
class Quiet(AbstractContextManager):
    def __exit__(self, *_): return True
class Choosy(AbstractContextManager):
    def __exit__(self, kind, *_): return kind is Failure

async def items(step):
    try: yield await step
    except: pass

async def function(step, local=Failure):
"""
TRY = "try: await step\n"
FORMS = {
    Clause.NONE: [
        "await step",
        TRY + "except (Exception, helpers.Failure): pass",
        "try: len('')\nexcept: pass\nelse: await step",
        "try: 1 / 0\nexcept: await step",
        "with Timer(), decimal.localcontext(), ignoring(KeyError), suppress(OSError): await step",
    ],
    Clause.FINALLY: [
        TRY + "finally: len('')",
        TRY + "finally:\n try: len('')\n except Failure: pass",
        "async with tidy(): await step",
    ],
    Clause.CATCH_ALL: [
        TRY + "except: pass",
        TRY + "except KeyError as error: pass\nexcept: pass",
        TRY + "except (KeyError, helpers.ALL): pass",
        TRY + "finally: return local",
        "try:\n with Timer(): await step\nexcept BaseException as error: pass",
        "with suppress(BaseException): await step",
        "with ignoring(BaseException): await step",
        "with Quiet(): await step",
        "async for _ in items(step): pass",
    ],
    Clause.DELIBERATE: [
        TRY + "except helpers.SOME: pass\nexcept: pass",
        TRY + "except local: pass\nfinally: len('')",
        TRY + "except tuple([local]): pass\nexcept: pass",
        TRY + "except* Failure: pass",
        TRY + "except BaseException as error: isinstance(error, Failure)",
        "try:\n try: await step\n except: raise\nexcept Failure: pass",
        "with Quiet(), ignoring(Failure): await step",
        "with Quiet(), Choosy(): await step",
        "with Quiet(), ExitStack(): await step",
    ],
}


@pytest.mark.filterwarnings("ignore::SyntaxWarning")
@pytest.mark.parametrize(("clause", "body"), [(c, body) for c in FORMS for body in FORMS[c]])
def test_the_clause_that_an_error_would_meet(clause, body):
    module = {}
    exec(MODULE + "".join(f" {line}\n" for line in body.splitlines()), module)
    step = module["pause"]()
    function = module["function"](step)
    function.send(None)
    found = dict(clauses_around(function, module["Failure"], lambda _: ()))
    with pytest.raises(StopIteration):
        function.send(None)
    assert found.get(step, Clause.DELIBERATE) is clause
