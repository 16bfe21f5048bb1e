"""A service that starts while the log has carried votes for it."""

import pytest

from raytx import App
from raytx.actors.runtime.actor import ServiceActor
from raytx.orchestrator.definitions.settings import make_settings
from raytx.orchestrator.runtime.participant import ParticipantSpec
from raytx.orchestrator.storage.data_directory import DataDirectory
from raytx.orchestrator.storage.sqlite.schema import create_store
from raytx.orchestrator.values.codec import decode_plain
from raytx.orchestrator.wire.ids import began_ms_of, make_id
from raytx.orchestrator.wire.messages import Command, CommandBatch, Kind
from raytx.orchestrator.wire.records import RedoReply, RedoRequest, encode
from unit.orchestrator.core.chain_bench import ChainBench, Left


def _unchanged(key, value):
    return {key: value}


class MigratedLeft(Left):
    state_migrations = (_unchanged,)


app, migrated_app = App([Left()], []), App([MigratedLeft()], [])


class Log:
    """Has the votes of a commit that is exempt from the watermark, like that of a woken flow."""

    def __init__(self) -> None:
        bench = ChainBench()
        bench.holds = lambda command: command.kind is Kind.COMMIT
        bench.submit(order=["left: give q 1"])
        self.watermark_ms = began_ms_of(bench.ids["order"]) + 1_000
        votes = bench.log.redo(RedoRequest("left", 1)).votes
        self.reply = RedoReply(votes, self.watermark_ms, [bench.ids["order"]])

    async def redo(self, *_):
        return self.reply

    async def register(self, *_):
        return ""


@pytest.mark.parametrize("app_name", ["app", "migrated_app"])
async def test_an_outdated_exempt_list_does_not_make_a_service_redo_a_commit_twice(
    tmp_path, app_name
):
    create_store(DataDirectory(tmp_path).service_path("left"), "left")
    log, settings = Log(), make_settings().pack()
    other = Command(make_id(log.watermark_ms + 1, 3, 1, 1), "s", Kind.ROLLBACK, 1, 1, "")
    outdated = CommandBatch(1, "shard-1", "a", [other], watermark_ms=log.watermark_ms)
    spec = ParticipantSpec("left", f"{__name__}:{app_name}", str(tmp_path), "test", "run", settings)
    for _ in range(2):
        service = ServiceActor(spec, log)
        try:
            await service.exchange(encode(outdated))
            assert decode_plain(service._store.value("q")) == 1
        finally:
            await service.close()
