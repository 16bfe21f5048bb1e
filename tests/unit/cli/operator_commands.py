"""Runs the operator's commands against a scripted client."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from typer.testing import CliRunner

from built_commands import build_cli
from raytx.actors.shop import app as shop
from raytx.client.handle import Handle, Outcome, OutcomeKind
from raytx.wire.ids import make_id
from raytx.wire.messages import ActKind

NOW_MS = 1_763_836_800_000
UNDECIDED = make_id(NOW_MS, 7, 1, 1)
PARKED = make_id(NOW_MS + 1, 7, 1, 2)


def run(*arguments: object) -> Any:
    return CliRunner().invoke(build_cli("raytx.actors.shop:app"), [str(one) for one in arguments])


class OperatorClient:
    """A fake client with only the methods that `Operator` uses, and scripted answers."""

    def __init__(self, data: Path, *answers: Outcome | Exception) -> None:
        record = SimpleNamespace(services=list(shop.by_service), input_shapes={})
        self.deployment = SimpleNamespace(
            data_dir=data, app=shop, record=record, app_or_outline=lambda: shop
        )
        self.acts: list[tuple[Any, ...]] = []
        self.abandoned: list[Handle] = []
        self._answers = list(answers)

    def act(
        self,
        kind: ActKind,
        transaction: str,
        *,
        who: str,
        reason: str,
        step: str = "",
        served: object = None,
    ) -> Handle:
        self.acts.append((kind, transaction, who, reason, step))
        handle = Handle("", 1, lambda one: one)
        answer = self._answers.pop(0)
        handle.settle(*((answer, None) if isinstance(answer, Outcome) else (None, answer)))
        return handle

    def abandon(self, handle: Handle) -> None:
        self.abandoned.append(handle)


def outcome(kind: OutcomeKind, message: str = "") -> Outcome:
    return Outcome(PARKED, "", kind, message=message)
