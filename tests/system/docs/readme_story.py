"""A reader runs every command of the README in a fresh clone and environment, in order.

In the same folder, they then follow the pages on the example shop and on Ray. This needs a package
index, and tests the last commit.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import httpx2
import pytest

from child_processes import ChildProcess
from manual import ROOT, Manual, blocks
from manual_shell import Shell, shows
from polling import WAIT_S, until
from samples import sample

pytestmark = pytest.mark.needs_ray

# The short form's edits to the commands. The gate runs all quick tests anyway.
SHORTER = {
    "&& pytest": "&& pytest tests/smoke",
    "--rate 200 --duration 60": "--rate 20 --duration 8",
    "10s..20s:": "1s..2s:",
    "30s:kill": "3s:kill",
    "40s..50s:": "4s..8s:",
    "--data fault-data": "--data fault-data --in-process",
}
# What each row of the shop's table promises, by its topic.
SIGNS = {
    "orchestration": r"(?s)reserve.*authorize.*ship.*notify",
    "the two phases": r"(?s)create: PREPARED.*decided COMMIT.*reserve: COMMITTED",
    "compensations": r"reserve: ROLLED_BACK",
    "idempotency": r"8 of 10 lamps",
    "retries with backoff": r"audit ok",
    "a failed service": r"audit ok",
    "a lost message": r"audit ok",
    "the orchestrator's own failure": r"recovered: its shard",
    "parallel steps": r"stage 0: reserve, authorize",
    "the global timeout": r"ABORT E_TIMEOUT",
    "error codes": r"(?s)E_TIMEOUT.*SIMULATED_DECLINE",
    "logs": r'"payment/authorize":"refused"',
    "metrics": r"shard-0",
}


def shortened(command):
    for shown, used in sample(SHORTER, long={}).items():
        command = command.replace(shown, used)
    return command


def follow_commands(shell, page):
    for block in blocks("console", page):
        joined = block.replace("\\\n", "")
        for command, shown in re.findall(r"(?ms)^\$ ([^\n]*)\n(.*?)(?=^\$ |\Z)", joined):
            printed = shell.run(shortened(command))
            assert shows(printed, shown), f"{command}\n{printed}"


def follow_table(shell, page):
    rows = re.findall(r"(?m)^\| ([^|]+) \| `(\S+\.py)` \| `([^`]+)` \|", page)
    assert [topic for topic, _, _ in rows] == list(SIGNS)
    for topic, file, command in rows:
        assert (shell.folder / file).is_file()
        printed = shell.run(shortened(command))
        assert re.search(SIGNS[topic], printed), f"{command}\n{printed}"


def follow_ray_scripts(shell, page):
    names = re.findall(r"```python\n# (\w+)\.py", page)
    assert names == ["rehearse", "tasks", "batches", "replicas", "shop_on_ray"]
    for command in re.findall(r"`(pip install [^`]+)`", page):
        shell.run(command)
    (shell.folder / "credits.csv").write_text("id,account,pence\n1,ann,5\n2,eve,7\n")
    assert shell.run("python rehearse.py") == "COMMITTED\n"
    assert shell.run("python tasks.py").endswith("[True, True]\n")
    assert shell.run("python batches.py").endswith("2\n")
    shell.run("python shop_on_ray.py")
    shell.run("raytx up --data shop-data")
    serving = ["sh", "-c", "exec python replicas.py"]
    with ChildProcess(serving, cwd=shell.folder, env=shell.environment) as server:
        assert until(credit_over_http) == {"committed": True, "code": ""}
        server.terminate()


def credit_over_http():
    books = {"accounts": [{"account": "ida", "amount_minor": 1}]}
    try:
        with httpx2.Client(trust_env=False, headers={"Idempotency-Key": "gift"}) as http:
            reply = http.post("http://127.0.0.1:8000", json=books, timeout=WAIT_S)
    except httpx2.ConnectError:
        return None
    return reply.is_success and reply.json()


def test_every_command_and_script_runs_in_one_folder(tmp_path):
    clone = tmp_path / "raytx"
    subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "venv"], check=True)
    shop, on_ray = (
        Path(clone, "docs", page).read_text()
        for page in ("reference/example-shop.md", "how-to/use-with-ray.md")
    )
    with Shell(clone, has_examples=False) as shell:
        path = f"{tmp_path / 'venv/bin'}:{os.defpath}"
        inherited = shell.environment.items()
        own = {name: value for name, value in inherited if not name.startswith("PYTEST_")}
        shell.environment = own | {"PATH": path, "RAY_USAGE_STATS_ENABLED": "0"}
        shell.stop_later("shop-data")
        follow_commands(shell, (clone / "README.md").read_text())
        for name, source in Manual(clone).examples.items():
            if f"# {name}.py" in shop + on_ray:
                (clone / f"{name}.py").write_text(source)
        follow_commands(shell, shop)
        follow_table(shell, shop)
        follow_ray_scripts(shell, on_ray)
