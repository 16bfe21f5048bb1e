"""Bugs that the simulator must catch on ordinary apps that were not designed to expose them."""

from __future__ import annotations

from typing import Final

from seeded.patching import Bug, Edit

_CALLS = "raytx.actors.runtime.async_calls:AsyncCalls"
_OPERATION = "raytx.actors.runtime.operation:Operation"
_LOAD = "raytx.orchestrator.transaction_log.actor:LogProcess.load"
_TRANSACT = "raytx.actors.runtime.serializable:SerializableRunner._transact"
_SERVICE = "raytx.actors.runtime.actor:ServiceActor"


def _bug(name: str, breaks: str, workload: str, where: str, old: str, new: str) -> Bug:  # noqa: PLR0917
    return Bug(name, breaks, (Edit(where, old, new),), workload)


ANY_APP: Final = (
    _bug(
        "the second void repeats the key of the first",
        "the provider ignores it, so an authorization that arrives between them stays",
        "purchase",
        f"{_OPERATION}.call_external",
        "Call.of(command, undoes_unknown=unknown)",
        "Call.of(command)",
    ),
    _bug(
        "an unknown effect is not passed to the rollback handler",
        "nothing voids an authorization whose response was lost",
        "purchase",
        f"{_OPERATION}.call_external",
        "commits = command.kind is Kind.COMMIT",
        "commits = command.kind is Kind.COMMIT\n    if unknown:\n        return None",
    ),
    _bug(
        "the second void comes a little early",
        "an authorization that takes almost `call_ms_max` arrives after it",
        "purchase",
        f"{_CALLS}._undo_unknown",
        "operation.call_ms_max / 1_000",
        "operation.call_ms_max / 1_100",
    ),
    _bug(
        "an async commit runs the rollback handler",
        "the money of a committed order is released instead of captured",
        "purchase",
        f"{_OPERATION}.call_external",
        "self._finisher(command)(call",
        "self.rollback(call",
    ),
    _bug(
        "a load ignores idempotency keys",
        "a lookup of a transaction that has ended finds nothing",
        "order",
        _LOAD,
        "*log.bound_to(request.keys).values()",
        "",
    ),
    _bug(
        "a load refuses one large transaction",
        "the shard cannot ask for less, and never gets it",
        "order",
        _LOAD,
        "len(ids) > 1 and",
        "",
    ),
    _bug(
        "a refusal of the shop skips its lock wait",
        "an order is refused because of a value that a decided transaction has replaced",
        "locking order",
        _TRANSACT,
        "needs = used.needs()",
        "needs = NOTHING if isinstance(result, Refused) else used.needs()",
    ),
    _bug(
        "the answer to an inquiry does not raise the stamp",
        "a snapshot shows a commit at one service and misses it at another",
        "locking order",
        f"{_SERVICE}._obey",
        "self._stamps.note(batch)",
        "pass",
    ),
)
