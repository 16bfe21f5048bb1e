"""A flow with SQL steps runs again whenever its database drops its transaction."""

from datetime import timedelta

from psycopg import Connection

from raytx import DatabaseService
from raytx.orchestrator.definitions.definition import encode_plain
from raytx.orchestrator.wire.messages import Kind, Status
from unit.orchestrator.core.flows.flow_bench import FlowBench, Number, _reply, flow_of, stock, take


class Books(DatabaseService):
    name = "wallet"
    transaction_isolation = "SERIALIZABLE"

    def transact_add(self, db: Connection, request: Number) -> Number: ...


class DroppingBench(FlowBench):
    """Each run of "insert" generates a new id, and "update" loses the transaction.

    Attributes:
        updates_ms: when each attempt of "update" has arrived, counted from the first.
    """

    def __init__(self, code: str, timeout: timedelta | None = None) -> None:
        async def checkout(tx, number):
            inserted = await tx.step("wallet.add", number, name="insert")
            await take(tx, inserted.n, name="charge")
            await tx.step("wallet.add", number, name="update", timeout=timeout)

        self.code = code
        self.updates_ms = []
        super().__init__(flow_of(checkout, services=[Books(), stock]))
        self.began_ms = self.now_ms

    def _serve(self, command):
        if command.kind is Kind.PREPARE and command.step == "insert":
            result = encode_plain({"n": 1 + len(self.updates_ms)})
            return _reply(command, Status.YES, result=result, ticket=1, has_locks=True)
        if command.kind is Kind.PREPARE and command.step == "update":
            self.updates_ms.append(self.now_ms - self.began_ms)
            if not self.code:
                self.silent = {"insert"}
            return _reply(command, Status.DOUBTED, code=self.code, message="the server is gone")
        return super()._serve(command)


def test_an_outage_pauses_the_reruns_but_leaves_time_for_a_last_try():
    bench = DroppingBench("E_UNAVAILABLE", timedelta(seconds=12))
    caller = bench.submit()
    bench.tick(13_000)
    assert bench.updates_ms == [0, 0, 4_000, 10_000]
    assert bench.said(caller) == ("ABORTED", "E_TIMEOUT")


def test_a_timeout_names_the_cause_of_the_latest_rerun():
    bench = DroppingBench("")
    caller = bench.submit()
    bench.tick(31_000)
    assert bench.said(caller) == ("ABORTED", "E_TIMEOUT")
    assert bench.answers[caller].message.endswith("run again because of: the server is gone")
