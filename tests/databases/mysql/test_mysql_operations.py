"""An operation in a flow has its usual result, a clear refusal, or a place in the manual."""

import json
import os
import subprocess
import sys
from importlib.machinery import PathFinder

import pytest

from databases.dialects import OnMysql, sql
from databases.mysql_operations import INIT_CONNECT, SCHEMA
from manual import ROOT
from polling import WAIT_S

# These operations are refused with these words.
REFUSED = {
    "procedure that commits": "swallowed_refusal",
    "procedure that rolls back": "swallowed_refusal",
    "temporary table": "temporary table",
    "named lock": "GET_LOCK",
    "other level": "isolation level to SERIALIZABLE",
    "autocommit": "autocommit",
    "second session undone": "second session",
    "second session undone by a block": "second session",
}
# For each of Django's drivers, these differ, as docs/how-to/mysql.md says.
LISTED = {
    "MySQLdb": ("driver's method", "description"),
    "pymysql": ("model with zero dates", "bytes as a number", "option file"),
}
# PyMySQL cannot even connect with these options, but a step can.
ONLY_IN_STEPS = {"MySQLdb": (), "pymysql": ("two commands", "compress")}


def unexplained(results, driver):
    def is_explained(group, name, plain, flow):
        if name in REFUSED:
            return flow[0].startswith("E_SERVICE_DEFINITION") and REFUSED[name] in flow[0]
        if name in ONLY_IN_STEPS[driver]:
            return plain[0].startswith("raised") and flow[0].startswith("[")
        if name in LISTED[driver] and group != "plain":
            return plain != flow
        return plain == flow and not (group.startswith("OPTIONS") and "raised" in plain[0])

    return {
        key: pair
        for key, pair in results.items()
        if not is_explained(*key.removesuffix(", first flow").split(": "), *pair)
    }


@pytest.fixture
def compared(mysql):
    sql(mysql.url, f"CREATE DATABASE compared; USE compared; {SCHEMA}; CREATE USER compared")
    for grant in ("ALL ON compared.*", "XA_RECOVER_ADMIN ON *.*", "SELECT ON performance_schema.*"):
        mysql.sql(f"GRANT {grant} TO compared")
    mysql.sql(f'SET GLOBAL init_connect = "{INIT_CONNECT}"')
    yield mysql
    sql(mysql.url, "SET GLOBAL init_connect = ''; DROP USER compared")
    OnMysql().drop(mysql, OnMysql().url_of(mysql, "compared"))


@pytest.mark.parametrize("driver", ["MySQLdb", "pymysql"])
def test_operations_and_settings_give_their_usual_results(compared, tmp_path, driver):
    # Other tests install PyMySQL under mysqlclient's name.
    if not (PathFinder.find_spec(driver) or os.environ.get("CI")):
        pytest.skip("mysqlclient is not installed")
    command = [
        sys.executable,
        "-m",
        "databases.mysql_operations",
        compared.socket,
        tmp_path,
        driver,
    ]
    subprocess.run(command, cwd=ROOT / "tests", timeout=WAIT_S, check=True)
    results = json.loads((tmp_path / "results.json").read_text())
    assert len(results) >= 60
    found = unexplained(results, driver)
    assert not found, json.dumps(found, indent=1)


def test_other_results_and_other_rows_are_noticed():
    results = {
        "plain: insert": [["1", "rows"], ["0", "rows"]],
        "plain: replace": [["1", "rows"], ["1", "other rows"]],
        "plain: named lock": [["1", "rows"], ["E_SERVICE_DEFINITION: no", "rows"]],
        "Django: description": [["1", "rows"], ["1", "rows"]],
    }
    assert unexplained(results, "MySQLdb") == results
