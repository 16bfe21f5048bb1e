"""Draws mutants of the core, the ledger and the locking code, and lists those that no test catches.

README.md in this folder explains the command.
"""

# ruff: noqa: T201 - a command prints

from __future__ import annotations

import argparse
import hashlib
import os
import random
import sys
from collections import Counter, defaultdict
from functools import cache
from itertools import accumulate
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests"))

from mutation.forks import Test, first_failure, measure  # noqa: E402
from mutation.mutants import Mutant, mutants_of  # noqa: E402

MUTATED = (
    "orchestrator/core",
    "actors/runtime/steps",
    "actors/runtime/handler_state/holds.py",
    "actors/runtime/locking",
)
# The parts of the quick tier that run this code. Tests that start other processes would run the
# unchanged code there.
QUICK_TESTS = (
    "tests/smoke/test_generated.py",
    "tests/unit/actors/runtime",
    "tests/unit/actors/test_service.py",
    "tests/unit/client",
    "tests/unit/orchestrator/core",
    "tests/unit/orchestrator/shard",
    "tests/unit/telemetry/test_metrics_shipped.py",
)
OTHER_TESTS = (
    "tests/cpu/actors",
    "tests/cpu/orchestrator/core",
    "tests/cpu/orchestrator/shard",
    "tests/simulation",
    "tests/system/actors",
    "tests/system/app_code/test_user_code_error_lines.py",
)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("paths", nargs="*", default=MUTATED, help="files or folders to mutate")
    parser.add_argument("--mutants", type=int, default=100, help="how many to draw")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9))
    parser.add_argument("--seconds", type=float, default=60, help="test time for each mutant")
    parser.add_argument("--only", default="", help="mutants whose description contains this")
    parser.add_argument("--quick", action="store_true", help="use only tests of the quick tier")
    arguments = parser.parse_args()
    os.chdir(ROOT)
    paths = []
    for path in (Path(os.path.relpath(Path(one).resolve())) for one in arguments.paths):
        if not path.exists():
            parser.error(f"{path} does not exist: name a file or folder relative to {ROOT}")
        paths += sorted(path.rglob("*.py")) if path.is_dir() else [path]
    mutants = [one for path in paths for one in mutants_of(path)]
    if arguments.only:
        mutants = [one for one in mutants if arguments.only in str(one)]
    drawn = random.Random(arguments.seed).sample(mutants, min(arguments.mutants, len(mutants)))
    print(f"seed {arguments.seed}: {len(drawn)} of {len(mutants)} mutants", flush=True)
    options = ["-n0", "--tb=no", "-qq", "-m", "gate and not needs_postgres and not needs_ray"]
    tests = QUICK_TESTS if arguments.quick else QUICK_TESTS + OTHER_TESTS
    return pytest.main([*options, *tests], [Trial(paths, drawn, arguments.seconds)])


class Trial:
    """A pytest plugin that runs the collected tests on each mutant instead of once."""

    def __init__(self, paths: list[Path], mutants: list[Mutant], seconds: float) -> None:
        self._paths = paths
        self._mutants = mutants
        self._seconds = seconds
        self._tests: list[Test] = []
        # The tests that caught other mutants of a function are the likeliest to catch the next.
        self._catchers: defaultdict[str, set[pytest.Item]] = defaultdict(set)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("some tests could not be collected")
        self._tests = sorted(self._measured(session), key=lambda test: test.seconds)
        print(f"{len(self._tests)} of {len(session.items)} tests pass and are used", flush=True)
        survivors = 0
        for mutant in self._mutants:
            catcher = self._catcher(mutant)
            survivors += catcher is None
            verdict = f"caught {mutant}  [{catcher.item.name}]" if catcher else f"SURVIVED {mutant}"
            print(verdict, flush=True)
        print(f"{len(self._mutants) - survivors} caught, {survivors} survived")
        return True

    def _measured(self, session: pytest.Session) -> list[Test]:
        """Return the tests that pass, and measure those that the last run did not know."""
        known = session.config.cache.get("mutation/tests", {})
        sources = _digest(*self._paths)
        keys = {item: f"{sources} {_digest(item.path)} {item.nodeid}" for item in session.items}
        new = [item for item, key in keys.items() if key not in known]
        for test in measure(new, self._paths):
            if test.lines is None:
                print(f"not used, since it fails or takes too long: {test.item.nodeid}", flush=True)
            known[keys[test.item]] = test.seconds, test.lines
        session.config.cache.set("mutation/tests", {key: known[key] for key in keys.values()})
        tests = (Test(item, *known[key]) for item, key in keys.items())
        return [test for test in tests if test.lines is not None]

    def _catcher(self, mutant: Mutant) -> Test | None:
        """Return a test that fails twice with the mutant, and passes in between without it."""
        while tests := self._tests_of(mutant):
            failed = first_failure(tests, mutant.apply)
            if failed is None:
                break
            tests = tests[: tests.index(failed) + 1]
            unreliable = first_failure(tests, lambda: None)
            if unreliable is None and first_failure(tests, mutant.apply) is failed:
                self._catchers[mutant.function].add(failed.item)
                return failed
            print(f"not used, since it is unreliable: {(unreliable or failed).item.nodeid}")
            self._tests.remove(unreliable or failed)
        return None

    def _tests_of(self, mutant: Mutant) -> list[Test]:
        """Return the tests that run the mutated lines, up to the time limit.

        The files share the time evenly, and each begins with its quickest tests.
        """
        path = str(mutant.path)
        lines = set(mutant.lines)
        catchers = self._catchers[mutant.function]
        spent = Counter[Path]()
        ranks = {}
        for test in self._tests:
            if not lines.isdisjoint(test.lines.get(path, ())):
                spent[test.item.path] += test.seconds
                ranks[test] = test.item not in catchers, spent[test.item.path]
        tests = sorted(ranks, key=ranks.__getitem__)
        starts = accumulate((test.seconds for test in tests), initial=0)
        return [test for test, at in zip(tests, starts, strict=False) if at < self._seconds]


@cache
def _digest(*paths: Path) -> str:
    return hashlib.sha256(b"".join(path.read_bytes() for path in paths)).hexdigest()[:16]


if __name__ == "__main__":
    sys.exit(main())
