"""The app of the guide to subscriptions does what its page says, and passes `raytx test`."""

import subprocess
import sys

import pytest

from integration.user_programs import run
from manual import EXAMPLES, block_with, write_examples

pytestmark = pytest.mark.usefixtures("postgres_installed")
A_CANCEL_DURING_THE_CHARGE = """

def test_a_cancel_during_the_charge_refunds_it():
    unanswered = BILLING.provider("payments", "lost", nth=1)
    meanwhile = timedelta(hours=2, seconds=1)
    cancelled = unanswered.submitted(cancel, {"id": "a0"}, after=meanwhile, deadline_ms=120_000)
    ended = cancelled.lasting(timedelta(hours=3)).expect("COMMITTED", refund="DONE")
    assert ended.captured("payments") == 0
"""


@pytest.fixture
def folder(tmp_path):
    write_examples(tmp_path)
    assert (tmp_path / "billing_services.py").exists()
    assert (tmp_path / "accounts.sql").read_text() == block_with("-- accounts.sql")
    return tmp_path


def test_the_scenarios_pass(folder):
    tests = EXAMPLES["test_subscriptions"] + A_CANCEL_DURING_THE_CHARGE
    (folder / "test_subscriptions.py").write_text(tests)
    assert "3 passed" in run(folder, "-m", "pytest", "test_subscriptions.py")[-1]


def test_the_app_passes_a_strict_test(folder):
    command, _, verdict = block_with("raytx test subscriptions:app").splitlines()
    words = [*command.split()[2:], "--seconds", "10", "--workers", "1"]
    program = [sys.executable, "-m", "raytx.cli.main", *words]
    ended = subprocess.run(program, cwd=folder, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert ended.stderr.splitlines()[-1] == verdict
