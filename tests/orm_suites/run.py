"""Runs Django's and SQLAlchemy's own tests inside a step, and compares them with a plain run."""

# ruff: noqa: T201 - a command

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from collections import Counter, defaultdict
from importlib.metadata import version
from pathlib import Path

from raytx.testing.postgres_server import USER, PostgresServer
from tests.orm_suites.comparison import Kind, Result, expected_groups, kind_of, problems_of

RUN_S_MAX = 1_800
DJANGO_APPS = ("transactions", "transaction_hooks", "select_for_update", "get_or_create")
TRANSACTIONS = ("test/engine/test_transaction.py", "test/orm/test_transaction.py")
SESSIONS = ("test/orm/test_session.py", "test/orm/test_lockmode.py", "test/orm/test_versioning.py")
SQLALCHEMY_FILES = {
    "psycopg": TRANSACTIONS + SESSIONS,
    "psycopg2": TRANSACTIONS,
    "asyncpg": TRANSACTIONS,
}
SUITES = ("django", *SQLALCHEMY_FILES)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="keeps the downloads, results and logs")
    parser.add_argument("--suite", action="append", choices=SUITES, help="default: all")
    arguments = parser.parse_args()
    with PostgresServer(max_prepared_transactions="64", fsync="off") as server:
        folder = arguments.folder.resolve()
        suites = arguments.suite or SUITES
        problems = [problem for suite in suites for problem in check(suite, server, folder)]
    print(*problems, f"{len(problems)} problems", sep="\n")
    return 1 if problems else 0


def check(suite, server, folder):
    source = source_of("django" if suite == "django" else "sqlalchemy", folder)
    output = folder / suite
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir()
    problems = []
    plain, step = (run(suite, server, source, output / way, problems) for way in ("plain", "step"))
    if not (plain and step):
        return problems
    print_counts(suite, plain, step)
    groups = [group for group in expected_groups() if suite in group["suites"]]
    return [f"{suite}: {problem}" for problem in problems + problems_of(plain, step, groups)]


def source_of(package, folder):
    """Download and unpack the installed version, unless the folder has it already."""
    source = folder / f"{package}-{version(package)}"
    if not source.exists():
        pip = [sys.executable, "-m", "pip", "download", "-q", "--no-deps", "--no-binary", package]
        subprocess.run([*pip, "-d", folder, f"{package}=={version(package)}"], check=True)
        shutil.unpack_archive(f"{source}.tar.gz", folder)
    return source


def run(suite, server, source, output, problems):
    database = f"{suite}_{output.name}"
    server.sql(f"CREATE DATABASE {database}")
    address = f"{USER}@/{database}?host={server.directory}"
    results = output.with_suffix(".jsonl")
    log = output.with_suffix(".log")
    results.touch()
    environment = os.environ | {
        "ORM_SUITE_URL": f"postgresql://{address}",
        "ORM_SUITE_RESULTS": str(results),
        "PYTHONPATH": str(Path(__file__).parents[1]),
        "PYTHONHASHSEED": "0",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    if suite == "django":
        command = ["orm_suites.django_suite", *DJANGO_APPS]
        source = source / "tests"
    else:
        command = ["pytest", "-p", "orm_suites.sqlalchemy_suite", *SQLALCHEMY_FILES[suite]]
        command += ["--dburi", f"postgresql+{suite}://{address}"]
        # These tests open a connection of another engine before their body, and so cannot join.
        command += ["-k", "not (JoinIntoAnExternalTransaction or ResetAgent)"]
    with log.open("w") as file:
        # With -s, SQLAlchemy's tests use the installed package instead of the one beside them.
        status = subprocess.call(
            [sys.executable, "-s", "-m", *command],
            cwd=source,
            env=environment,
            stdout=file,
            stderr=file,
            timeout=RUN_S_MAX,
        )
    lines = results.read_text(encoding="utf-8").splitlines()
    # The verdicts are in the results, so a status means that a fixture or the harness has failed.
    if status or not lines:
        problems.append(f"the {output.name} run has failed:\n{log.read_text()[-2_000:]}")
    return {test: Result(**fields) for test, fields in map(json.loads, lines)}


def print_counts(suite, plain, step):
    counts = defaultdict(Counter)
    for test in sorted(plain.keys() & step.keys()):
        counts[re.sub(r"\..*", "", test)][kind_of(plain[test], step[test])] += 1
    for part, count in counts.items():
        print(f"{suite}, {part}:", ", ".join(f"{count[kind]} {kind}" for kind in Kind), flush=True)


if __name__ == "__main__":
    sys.exit(main())
