"""The deploys of a chaos run are repeated after a fault, and must succeed once it has healed."""

from __future__ import annotations

import subprocess
from collections import Counter
from pathlib import Path
from unittest.mock import Mock

from raytx.loadgen.chaos.deploys import Deploys, Releases
from raytx.loadgen.chaos.fault_plan import FaultKind


def deploy(folder: Path, kind: FaultKind, exit_codes: list[int]) -> tuple[list, Counter, list]:
    ends = [subprocess.CompletedProcess([], code, "", "refused") for code in exit_codes]
    deployed = Mock(raytx=Mock(side_effect=ends))
    counts = Counter[str]()
    deploys = Deploys(deployed, Releases(folder, "shop:app"), counts)
    deploys.ask(kind)
    deploys.finish()
    return [one.args for one in deployed.raytx.call_args_list], counts, list(deploys.problems())


def test_a_rollback_follows_a_reload_and_is_repeated(tmp_path: Path) -> None:
    commands, counts, problems = deploy(tmp_path, FaultKind.ROLLBACK, [0, 3, 0])
    assert commands == [("reload",), ("reload", "--previous"), ("reload", "--previous")]
    assert counts == {"reloads": 1, "rollbacks": 1, "deploys_interrupted": 1}
    assert problems == []


def test_a_deploy_that_keeps_failing_fails_the_run(tmp_path: Path) -> None:
    _, counts, problems = deploy(tmp_path, FaultKind.RELOAD, [2] * 100)
    assert counts["reloads"] == 0
    assert problems == ["a reload failed without a fault: refused"]
