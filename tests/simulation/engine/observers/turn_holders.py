"""Checks, from the services' messages alone, that no two transactions hold a turn at once."""

from __future__ import annotations

from collections.abc import Container

from raytx.orchestrator.definitions.definition import decode_plain
from raytx.orchestrator.wire.messages import Command, Kind, Reply, Status
from raytx.orchestrator.wire.step_names import TURNS, is_query

_FINISHED = (Status.ACK, Status.APPLIED)
# A service and a step, or a service and "" for all steps that take locks there.
_Work = tuple[str, str]


class TurnHolders:
    """Follows each turn from its grant until the work that it guards is finished.

    Args:
        decided: the transactions that have a durable decision.
    """

    def __init__(self, decided: Container[str]) -> None:
        self._decided = decided
        self._keys: dict[str, list[str]] = {}
        self._holders: dict[str, str] = {}
        # For each transaction that has had its turn, whether each piece of its work is finished.
        self._work: dict[str, dict[_Work, bool]] = {}
        self._queries: set[tuple[str, str]] = set()
        # The key and the next holder, for each transaction whose turn has passed on.
        self._successors: dict[str, tuple[str, str]] = {}

    def note_command(self, service: str, command: Command) -> None:
        if command.kind is not Kind.PREPARE or not command.request:
            return
        if service == TURNS:
            self._keys[command.transaction] = decode_plain(command.request)["keys"]
        elif command.transaction in self._work and is_query(command.operation):
            self._queries.add((command.transaction, command.step))

    def note_reply(self, service: str, reply: Reply) -> str:
        """Return a description of the overlap that a reply proves, or ""."""
        if service == TURNS:
            return self._note_grant(reply.transaction) if _is_grant(reply) else ""
        work = self._work.get(reply.transaction)
        if work is None or (reply.transaction, reply.step) in self._queries:
            return ""
        piece = service, "" if reply.execution else reply.step
        if reply.kind is Kind.PREPARE and reply.status is Status.YES:
            work.setdefault(piece, False)
        elif reply.status in _FINISHED and work.get(piece) is False:
            work[piece] = True
            if reply.transaction in self._successors:
                key, successor = self._successors[reply.transaction]
                late = f"the {reply.kind.name} of {reply.transaction} {reply.step}"
                return f"{successor} got the turn at {key!r} before {late}"
        return ""

    def _note_grant(self, transaction: str) -> str:
        if transaction in self._work:
            return ""
        self._work[transaction] = {}
        for key in self._keys.get(transaction, ()):
            before = self._holders.get(key)
            self._holders[key] = transaction
            if before is None:
                continue
            if before not in self._decided:
                return f"{transaction} got the turn at {key!r} while {before} had it"
            self._successors.setdefault(before, (key, transaction))
        return ""


def _is_grant(reply: Reply) -> bool:
    """The step that joins the queues answers False if the transaction has to wait."""
    is_vote = reply.kind is Kind.PREPARE and reply.status is Status.YES
    return is_vote and decode_plain(reply.result) not in (False, {"value": False})
