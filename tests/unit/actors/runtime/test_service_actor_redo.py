"""A service that starts while the log has carried votes for it."""

from types import SimpleNamespace

import pytest

from raytx import App, InvariantViolation
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.service_actor import ServiceActor
from raytx.actors.runtime.steps.ledger import Retention
from raytx.application.participant import ParticipantSpec
from raytx.definitions.settings import make_settings
from raytx.rpc.transport import RemoteOwners
from raytx.storage.data_directory import DataDirectory
from raytx.storage.sqlite.schema import create_store
from raytx.values.codec import decode_plain
from raytx.wire.ids import began_ms_of, make_id
from raytx.wire.log_messages import RedoReply, RedoRequest
from raytx.wire.messages import Command, CommandBundle, Kind
from raytx.wire.records import encode
from unit.orchestrator.core.chain_bench import ChainBench, Left


def _unchanged(key, value):
    return {key: value}


class MigratedLeft(Left):
    state_migrations = (_unchanged,)


app = App([Left()], [])
migrated_app = App([MigratedLeft()], [])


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
    log = Log()
    settings = make_settings().pack()
    other = Command(
        make_id(log.watermark_ms + 1, 3, 1, 1), "s", Kind.ROLLBACK, attempt=1, epoch=1, operation=""
    )
    outdated = CommandBundle(
        schema=1, sender="shard-1", incarnation="a", commands=[other], watermark_ms=log.watermark_ms
    )
    spec = ParticipantSpec("left", f"{__name__}:{app_name}", str(tmp_path), "test", "run", settings)
    for _ in range(2):
        service = ServiceActor(spec, log)
        try:
            await service.exchange(encode(outdated))
            assert decode_plain(service._store.value("q")) == 1
        finally:
            await service.close()


async def test_the_votes_of_several_pages_come_with_the_retention_of_the_first():
    first = Log().reply
    pages = [first, RedoReply([], first.watermark_ms + 1, [])]

    async def call(_request):
        return encode(pages.pop(0))

    assert await RemoteOwners(lambda *_: SimpleNamespace(call=call)).redo("left", 1) == first


class Restarted:
    """An empty service that hears of one commit, and of the retentions that follow it."""

    def __init__(self) -> None:
        bench = ChainBench()
        self.reply = Log().reply
        self.runner = bench.runners["left"]
        self.store = bench.stores["left"]

    def hear(self, later_ms, exempt=()):
        self.runner.run([], Retention(self.reply.watermark_ms + later_ms, frozenset(exempt)), 1)

    def redo(self):
        retention = Retention(self.reply.watermark_ms, frozenset(self.reply.exempt))
        self.runner.run(self.runner.commits_of(self.reply), retention, 1)
        return decode_plain(self.store.value("q"))


@pytest.mark.parametrize("before_ms", [-2_000, -1, 0])
@pytest.mark.parametrize("after_ms", [-1, 0, 1])
def test_a_commit_is_redone_once_whatever_retention_the_service_has_heard(before_ms, after_ms):
    service = Restarted()
    service.hear(before_ms)
    assert service.redo() == 1
    service.hear(after_ms)
    assert service.redo() == 1
    RoundRunner("left", {}, service.store).check_applied(service.reply)


def test_a_reply_is_not_trusted_if_its_commit_may_have_been_purged_and_exempted_again():
    service = Restarted()
    service.redo()
    service.hear(1)
    service.hear(2, service.reply.exempt)
    with pytest.raises(InvariantViolation, match="older than"):
        service.redo()
    assert decode_plain(service.store.value("q")) == 1
