import pytest

from conformance.engines import MemoryEngine, SqliteEngine
from unit.actors.runtime.locking.locking_rig import LockingRig


@pytest.fixture
def rig():
    return LockingRig(MemoryEngine())


@pytest.fixture(params=[MemoryEngine, SqliteEngine])
def any_rig(request):
    """A rig on each engine that needs no server; tests/postgres_storage has the other."""
    engine = request.param()
    made = LockingRig(engine)
    yield made
    made.store.close()
    engine.close()
