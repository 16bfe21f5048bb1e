"""Rules for the names, imports and signals of tests; each rule is also tested on a bad sample."""

import re
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
TESTS = ROOT / "tests"
MIRRORS = ("unit", "system", "cpu")
# These test the repository as a whole, or pages of the manual.
WITHOUT_MODULE = {"test_architecture.py", "test_docs.py", "test_layout.py", "docs"}
# A pattern also finds the imports in programs that tests keep as text.
IMPORT = re.compile(r"^ *(?:from [\w.]+ )?import (?:\([^)]*|[\w., ]+)", re.MULTILINE)
RIG = re.compile(r"^class (\w*(?:Rig|Bench))\b", re.MULTILINE)
LONG_WAITS = re.compile(r"\n(?:from|import) polling\b")
SIGNAL_WORDS = ("kill", "terminate", "suspend", "send_signal", "end_process", "end_all", "_to_end")
# Any process may signal itself.
SIGNAL_BY_PID = re.compile(
    r"\bos\.kill\b(?!\(os\.getpid\(\))|\bos\.killpg\b|from os import .*\bkill|pidfd_send_signal\("
    r"""|["']kill (?:-\w+ [{$\d]|\$|{[^}]*pid)|[\[(]"(?:p?kill|killall)", (?:"-|str\(|f")"""
    r"""|["'](?:pkill|killall)\b|\b(?:end_process|end_all|ask_to_end)\("""
)
# A `Popen` has these methods too, and may use them in a file that has no process of psutil's.
SIGNAL_BY_METHOD = re.compile(
    r"(?<!self)(?<!\bos)\.(?:(?:kill|terminate|suspend)\b(?!\([^)])|send_signal\b)"
)
USES_PSUTIL = re.compile(r"\bpsutil\b|\.(?:processes|children|parents?)\(")
MAY_SIGNAL = {
    "tests/signals.py",
    "tests/unit/test_layout.py",
    # This throttle calls `send_signal` before its loop, which is too tight for it.
    "benchmarks/many_cores.py",
    # These test the product's own functions for signals, on their children.
    "tests/system/storage/sqlite/test_database.py",
    "tests/system/storage/test_owner_lock.py",
    "tests/system/storage/test_processes.py",
}


def names_its_module(test: Path) -> bool:
    """Whether a path within a tier begins with a module or package of the same source folder."""
    name = test.stem.removeprefix("test_") + "_"
    sources = (one for top in (ROOT / "raytx", ROOT) for one in (top / test.parent).glob("*"))
    return test.parts[0] in WITHOUT_MODULE or any(name.startswith(f"{s.stem}_") for s in sources)


def imports_a_test(text: str) -> bool:
    return any(re.search(r"\btest_", statement) for statement in IMPORT.findall(text))


def repeated_rigs(texts: Iterable[str]) -> list[str]:
    counts = Counter(name for text in texts for name in RIG.findall(text))
    return [name for name, count in counts.items() if count > 1]


def signals_directly(text: str) -> bool:
    """Whether a file signals a process that is not its own `Popen` without `send_signal`."""
    # The patterns would take seconds to search every line.
    words = [word for word in SIGNAL_WORDS if word in text]
    lines = "\n".join(line for word in words for line in text.splitlines() if word in line)
    if SIGNAL_BY_PID.search(lines):
        return True
    return bool(SIGNAL_BY_METHOD.search(lines) and USES_PSUTIL.search(text))


@pytest.fixture(scope="module")
def texts() -> dict[Path, str]:
    return {path: path.read_text(encoding="utf-8") for path in TESTS.rglob("*.py")}


@pytest.mark.parametrize("tier", MIRRORS)
def test_a_test_file_is_named_after_its_source(tier: str) -> None:
    tests = [path.relative_to(TESTS / tier) for path in (TESTS / tier).rglob("test_*.py")]
    assert tests
    assert [str(test) for test in tests if not names_its_module(test)] == []


def test_no_module_imports_a_test_module(texts) -> None:
    assert [path for path, text in texts.items() if imports_a_test(text)] == []


def test_every_rig_has_its_own_name(texts) -> None:
    assert repeated_rigs(texts.values()) == []


def test_every_signal_goes_through_send_signal(texts) -> None:
    benchmarks = {path: path.read_text("utf-8") for path in (ROOT / "benchmarks").rglob("*.py")}
    found = {path for path, text in (texts | benchmarks).items() if signals_directly(text)}
    assert found == {ROOT / name for name in MAY_SIGNAL}


def test_no_unit_test_uses_the_long_waits(texts) -> None:
    units = {path: text for path, text in texts.items() if TESTS / "unit" in path.parents}
    found = {path.name for path, text in units.items() if LONG_WAITS.search(text)}
    assert found == {"waiting.py", "test_polling.py"}


def test_the_readme_lists_every_folder(texts) -> None:
    folders = {path.relative_to(TESTS).parts[0] for path in texts if path.parent != TESTS}
    readme = (TESTS / "README.md").read_text(encoding="utf-8")
    assert {name for name in folders if f"| `{name}/` |" not in readme} == set()


def test_the_rules_reject_bad_samples() -> None:
    assert names_its_module(Path("actors/runtime/rounds/test_round_runner_errors.py"))
    assert not names_its_module(Path("actors/test_round_runner_errors.py"))
    assert not names_its_module(Path("actors/runtime/rounds/test_rounds.py"))
    for text in ("import a.test_b", "from a.test_b import c", "from a import (\n b,\n test_c)"):
        assert imports_a_test(text)
    assert repeated_rigs(["class Rig:", "class Rig(Base):", "class LogRig:"]) == ["Rig"]


@pytest.mark.parametrize(
    "text",
    [
        "os.kill(status['pid'], 9)",
        "stack.callback(os.kill, pid, 9)",
        "os.killpg(pid, 9)",
        "from os import getpid, kill",
        "psutil.Process(pid).kill()",
        "signal_all(psutil.Process.suspend)",
        "for one in replica.processes(): one.terminate()",
        "parent.children()[0].send_signal(9)",
        'run("bash", "-c", f"kill -KILL {pid}")',
        'run(["kill", str(pid)])',
        'run(["pkill", "raylet"])',
        "end_process(record.owner, 60)",
    ],
)
def test_the_rule_for_signals_rejects_bad_samples(text) -> None:
    assert signals_directly(text)
