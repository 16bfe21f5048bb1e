"""The manual's examples that need no deployment run, and do what their pages say."""

from __future__ import annotations

import ast
import importlib
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

from manual import EXAMPLES, ROOT, blocks, write_examples
from raytx.loadgen.cli import cli
from raytx.testing import check_app, given

RUN_HERE = {"airline", "trips", "wallets", "cards", "approvals", "bills", "spans", "shop_on_ray"}
TEST_MODULES = {"test_trips", "test_wallets", "test_cards", "test_approvals"}
RUN_ELSEWHERE = {
    "unit/docs/test_http_page.py": {"points", "points_for_tests"},
    "integration/test_readme.py": {
        "trip",
        "travel",
        "web",
        "place",
        "report",
        "order",
        "shop_server",
    },
    "integration/test_sql_service_on_ray.py": {"warehouse", "sell"},
    "postgres/test_sql_service.py": {"test_warehouse"},
}


@pytest.fixture
def examples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Make the examples importable, ahead of any test module that has the same name."""
    write_examples(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    for name in EXAMPLES:
        monkeypatch.delitem(sys.modules, name, raising=False)
    yield tmp_path
    for name in EXAMPLES:
        sys.modules.pop(name, None)


def wrong_imports(source: str) -> list[str]:
    """The imports of a program that do not exist, apart from those of other examples."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            found += [
                alias.name for alias in node.names if importlib.util.find_spec(alias.name) is None
            ]
        elif isinstance(node, ast.ImportFrom) and node.module not in EXAMPLES:
            module = importlib.import_module(str(node.module))
            found += [
                f"{node.module}.{alias.name}"
                for alias in node.names
                if not hasattr(module, alias.name)
            ]
    return found


def test_every_example_has_a_unique_name_and_a_test() -> None:
    assert len(blocks("python")) == len(EXAMPLES)
    assert EXAMPLES.keys() == RUN_HERE.union(TEST_MODULES, *RUN_ELSEWHERE.values())
    for test, names in RUN_ELSEWHERE.items():
        source = (ROOT / "tests" / test).read_text()
        assert [name for name in names if name not in source] == [], test


@pytest.mark.parametrize("name", EXAMPLES)
def test_an_example_finds_what_it_imports(name: str) -> None:
    assert wrong_imports(EXAMPLES[name]) == []


def test_a_wrong_import_is_found() -> None:
    assert wrong_imports("import nowhere\nfrom orchestrator import Client, Saga, Sega") == [
        "nowhere",
        "orchestrator.Sega",
    ]


@pytest.mark.parametrize("name", sorted(TEST_MODULES))
def test_the_tests_in_the_manual_pass(examples: Path, name: str) -> None:
    module = importlib.import_module(name)
    tests = [test for called, test in vars(module).items() if called.startswith("test_")]
    assert tests
    for test in tests:
        test()


@pytest.mark.parametrize("name", ["wallets", "cards", "bills", "approvals"])
def test_the_services_keep_their_contract(examples: Path, name: str) -> None:
    app = importlib.import_module(name).app
    reports = check_app(app, cases=20)
    assert len(reports) == len(app.services) + sum(saga.is_flow for saga in app.sagas)
    for report in reports:
        assert report.ok, report


def test_the_bug_of_the_tutorial_is_reported_as_shown(examples: Path) -> None:
    page = (ROOT / "docs/tutorial/break-it.md").read_text()
    (diff,) = blocks("diff", page)
    source = EXAMPLES["trips"]
    for hunk in diff.split("@@\n"):
        before, after = (
            "".join(line[1:] for line in hunk.splitlines(keepends=True) if line[0] != other)
            for other in "+-"
        )
        assert before in source
        source = source.replace(before, after)
    (examples / "trips.py").write_text(source)
    command = ["test", "trips:trip", "--only", "contract"]
    ended = CliRunner().invoke(cli, command)
    assert ended.exit_code == 1, ended.output
    (shown,) = re.findall(r"\[\.\.\.\]\n(trip: .*?)\[\.\.\.\]", page, re.DOTALL)
    assert shown in ended.stdout

    (examples / "trips.py").write_text(source.replace("datetime.now()", "tx.now"))
    del sys.modules["trips"]
    repaired = CliRunner().invoke(cli, command)
    assert repaired.exit_code == 0, repaired.output


@pytest.mark.parametrize(
    ("approved", "status", "code", "left"),
    [(True, "COMMITTED", "", 995), (False, "ABORTED", "REJECTED", 1_000)],
)
def test_a_withdrawal_follows_its_verdict(
    examples: Path, approved: bool, status: str, code: str, left: int
) -> None:
    scenario = given(importlib.import_module("approvals").app)
    scenario = scenario.submitted("withdraw", {"owner": "ann", "amount_minor": 5})
    ended = scenario.signalled("approval", {"approved": approved}).expect(status, code)
    assert ended.stored("wallets") == {"ann": left}


def test_the_host_covers_the_share_that_a_guest_cannot_pay(examples: Path) -> None:
    shares = [{"owner": "ann", "amount_minor": 30}, {"owner": "bob", "amount_minor": 20}]
    scenario = given(importlib.import_module("bills").app)
    ended = scenario.submitted("bill", {"shares": shares, "host": "ann"}).expect("COMMITTED")
    assert ended.value() == ["ann", "ann"]
    assert ended.stored("wallets") == {"ann": 950}
    assert sorted(ended.stored("receipts")["ann"]) == [20, 30]


def test_the_tracer_provider_writes_spans_to_a_file(examples: Path) -> None:
    provider = importlib.import_module("spans").provider("shard-0", examples)
    provider.get_tracer("t").start_span("a").end()
    provider.shutdown()
    provider._active_span_processor._span_processors[0].span_exporter.out.close()
    (file,) = examples.glob("spans-shard-0-*.json")
    span = json.loads(file.read_text())
    assert (span["name"], span["resource"]["attributes"]["service.name"]) == ("a", "shard-0")


def test_the_ray_serve_example_is_an_application(examples: Path) -> None:
    # In a process of its own, because importing Ray Serve raises deprecation warnings
    check = "import shop_on_ray, ray.serve; assert type(shop_on_ray.app) is ray.serve.Application"
    subprocess.run([sys.executable, "-c", check], cwd=examples, check=True)
