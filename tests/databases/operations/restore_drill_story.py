"""The drill of `test_restore_drill.py` with 500 renewals. Run it with -s to see the commands."""

import shlex

import pytest

from databases.restore_drill import damaged_shop, recover_and_check
from replicas.programs import say

pytestmark = pytest.mark.usefixtures("postgres_installed")


@pytest.mark.parametrize(
    "mode",
    [["--in-process"], pytest.param([], marks=pytest.mark.needs_ray)],
    ids=["process", "ray"],
)
def test_a_restore_in_a_batch_of_500_takes_at_most_eight_commands(mode, tmp_path, monkeypatch):
    with damaged_shop(tmp_path, monkeypatch, 500, *mode) as drill:
        for words in recover_and_check(drill):
            say(f"raytx {shlex.join(words)}")
        say(f"{len(drill.lost_orders)} lost orders are listed, to be entered by hand")
