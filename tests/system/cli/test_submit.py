"""The tests of `submit.py` that need processes, sockets or real time."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from built_commands import build_cli
from raytx.definitions.settings import Settings
from system.deploy.small_deployment import APP, SmallDeployment
from unit.orchestrator.transaction_log.log_bench import Log

COMMANDS = build_cli(APP)
BOOKS = {"stock": [{"sku": "B2", "quantity": 1}], "accounts": []}


@pytest.fixture
def deploy(tmp_path: Path) -> Iterator[Callable[..., SmallDeployment]]:
    with ExitStack() as stack:

        def start(shards: int = 1, **settings: Any) -> SmallDeployment:
            chosen = Settings(shards=shards, **settings).model_dump(mode="json")
            deployment = SmallDeployment(tmp_path / "data", shards, settings=chosen)
            stack.callback(deployment.stop)
            return deployment

        yield start


def submit_file(deployment: SmallDeployment, keys: list[str]) -> Any:
    lines = (json.dumps({"flow": "open_books", "key": key, "input": BOOKS}) for key in keys)
    arguments = ["submit", "-", "--json", "--data", str(deployment.directory.path)]
    return CliRunner().invoke(COMMANDS, arguments, input="\n".join(lines))


# Each case has the file's lines, the settings, and the point at which the first shard is full.
FULL = {
    "it has room for one at a time": (
        20,
        {},
        lambda shard, admitted: admitted >= 1 or not shard.refused,
    ),
    "others have filled it before": (20, {}, lambda shard, _: len(shard.refused) < 40),
    "others fill it after 4,096 lines": (
        4_200,
        {},
        lambda shard, admitted: len(shard.submitted) + admitted >= 4_096 and not shard.refused,
    ),
    "the other shards have room": (60, {"shards": 3}, lambda shard, _: len(shard.refused) < 40),
    "open_transactions_max is low": (
        200,
        {"open_transactions_max": 16},
        lambda shard, admitted: admitted >= 16 or not shard.refused,
    ),
}


@pytest.mark.parametrize("name", FULL)
def test_more_inputs_than_the_in_flight_limit_are_all_submitted(
    deploy: Callable[..., SmallDeployment], name: str
) -> None:
    count, settings, is_full = FULL[name]
    deployment = deploy(**settings)
    first, *_ = shards = deployment.ways.shards.values()
    first.is_full = lambda admitted: is_full(first, admitted)
    keys = [f"k{number}" for number in range(count)]
    result = submit_file(deployment, keys)
    told = [(one["key"], one["status"]) for one in json.loads(result.stdout)["outcomes"]]
    assert result.exit_code == 0
    assert told == [(key, "COMMITTED") for key in keys]
    assert sorted(key for shard in shards for key in shard.submitted) == sorted(keys)
    assert first.refused


@pytest.mark.parametrize(
    ("known", "new"),
    [
        ("Mu\u0308ller-3", "Mu\u0308ller-4"),
        ("invoice 12 ", "invoice 12  "),
        ("\ufeffA-100", "\ufeffa-100"),
        ("\u00a0po-9", " po-9"),
        ("10 k\u2126", "10 k\u2126\u200b"),
        ("Se\u00f1or-1", "Sen\u0303or-1"),
    ],
)
def test_an_ambiguous_key_is_accepted_only_if_the_log_already_has_it(
    deploy: Callable[..., SmallDeployment], known: str, new: str
) -> None:
    deployment = deploy()
    deployment.directory.create_stores(())
    log = Log(deployment.directory.log_path)
    with closing(log.store):
        log.take()
        log.begin(known)
        refused = submit_file(deployment, [known, new])
        assert submit_file(deployment, [known]).exit_code == 0
    error = json.loads(refused.stderr)["error"]
    assert error["code"] == "E_INVALID_KEY"
    assert "line 2: key: " in error["message"]
    assert deployment.ways.shards["shard-0"].submitted == [known]
