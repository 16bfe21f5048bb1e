"""Replicas with folders of their own learn of each other's crashes late."""

from itertools import cycle

import pytest

from raytx.actors.runtime.handlers.quarantine import MarkSlot
from raytx.actors.runtime.handlers.suspects import CRASHES_MAX, Mark
from raytx.actors.runtime.stored_state.store import Store
from raytx.deploy.in_process.incarnation import _ProcessQuarantine
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.service_tables import MemoryServiceTables
from raytx.wire.ids import make_id

GUILTY = Mark(make_id(1, 3, 1, 1), "label")
HEALTHY = Mark(make_id(2, 3, 1, 2), "label")


@pytest.mark.parametrize("replicas", [1, 2, 3])
def test_only_a_step_that_has_run_alone_is_quarantined(tmp_path, replicas):
    journal = Journal("labels")
    folders = cycle(range(replicas))
    for _ in range(CRASHES_MAX * replicas + 1):
        store = Store(MemoryServiceTables(journal, "run"))
        path = tmp_path / str(next(folders)) / "labels"
        quarantine = _ProcessQuarantine.open("labels", store, "code", path, may_have_crashed=True)
        store.tables.sync()
        if quarantine.refusal(GUILTY):
            break
        # In a trial, the guilty step runs first.
        quarantine.marks.set(MarkSlot.CALLS, GUILTY)
        if not quarantine.on_trial():
            quarantine.marks.set(MarkSlot.ROUNDS, HEALTHY)
    assert quarantine.refusal(GUILTY)
    assert not quarantine.refusal(HEALTHY)
