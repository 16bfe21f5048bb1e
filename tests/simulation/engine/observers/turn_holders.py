"""Checks, from the services' messages alone, that no two transactions hold a turn at once."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from raytx.definitions.definition import decode_plain
from raytx.wire.messages import Command, Kind, Reply, Status
from raytx.wire.records import Decided
from raytx.wire.step_names import TURNS, StepKind

_FINISHED = (Status.ACK, Status.APPLIED)
# A service and a step, or a service and "" for all steps that take locks there.
_Work = tuple[str, str]


class TurnHolders:
    """Follows each turn from its grant until all work of its holder is finished.

    Args:
        decided: the durable decisions.
    """

    def __init__(self, decided: Mapping[str, Decided]) -> None:
        self._decided = decided
        self._keys: dict[str, list[str]] = {}
        self._holders: dict[str, str] = {}
        # For each transaction, whether each piece of its work is finished.
        self._work: defaultdict[str, dict[_Work, bool]] = defaultdict(dict)
        # For each transaction that has had its turn, the work that it had begun before.
        self._earlier: dict[str, set[_Work]] = {}
        # The steps that leave nothing to finish: queries, and seals that commit at once.
        self._complete: set[tuple[str, str]] = set()
        # The key and the next holder, for each transaction whose turn has passed on.
        self._successors: dict[str, tuple[str, str]] = {}

    def note_command(self, service: str, command: Command) -> None:
        if command.kind is not Kind.PREPARE or not command.request:
            return
        if service == TURNS:
            self._keys[command.transaction] = decode_plain(command.request)["keys"]
        elif command.step_kind is StepKind.QUERY or command.has_decision:
            self._complete.add((command.transaction, command.step))

    def note_reply(self, service: str, reply: Reply) -> str:
        """Return a description of the overlap that a reply proves, or ""."""
        if service == TURNS:
            return self._note_grant(reply.transaction) if _is_grant(reply) else ""
        work = self._work[reply.transaction]
        piece = service, "" if reply.execution else reply.step
        if (reply.transaction, reply.step) in self._complete:
            work.pop(piece, None)
            return ""
        if reply.kind is Kind.PREPARE and reply.status is Status.YES:
            work.setdefault(piece, False)
        elif reply.status in _FINISHED and work.get(piece) is False:
            work[piece] = True
            if reply.transaction in self._successors and self._guards(reply.transaction, piece):
                key, successor = self._successors[reply.transaction]
                late = f"the {reply.kind.name} of {reply.transaction} {reply.step}"
                return f"{successor} got the turn at {key!r} before {late}"
        return ""

    def _guards(self, transaction: str, piece: _Work) -> bool:
        """A flow that is aborted while its grant is on the way has never had the turn."""
        is_interrupted = self._decided[transaction].code.startswith("E_")
        earlier = self._earlier[transaction]
        calls = (one for one in self._work[transaction] if one[1] and one not in earlier)
        return piece not in earlier or not is_interrupted or any(calls)

    def _note_grant(self, transaction: str) -> str:
        if transaction in self._earlier:
            return ""
        self._earlier[transaction] = set(self._work[transaction])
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
