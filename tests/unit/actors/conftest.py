import pytest

from conformance.engines import MemoryEngine, PostgresEngine, SqliteEngine
from unit.actors.locking_rig import LockingRig


@pytest.fixture
def rig():
    return LockingRig(MemoryEngine())


@pytest.fixture(params=["memory", "sqlite", "postgres"])
def any_rig(request):
    if request.param == "postgres":
        engine = PostgresEngine(request.getfixturevalue("postgres").url)
    else:
        engine = SqliteEngine() if request.param == "sqlite" else MemoryEngine()
    made = LockingRig(engine)
    yield made
    made.store.close()
    engine.close()
