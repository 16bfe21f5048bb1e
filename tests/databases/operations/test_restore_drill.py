"""After a restore in the middle of a batch, `raytx reconcile` leads to exact books."""

import pytest

from databases.restore_drill import book_errors, damaged_shop, recover_and_check
from samples import sample


@pytest.mark.usefixtures("postgres_installed")
@pytest.mark.parametrize(
    "mode",
    [
        pytest.param(["--in-process"], id="process"),
        *sample([], long=[pytest.param([], marks=pytest.mark.needs_ray, id="ray")]),
    ],
)
def test_the_printed_steps_lead_to_exact_books(mode, tmp_path, monkeypatch):
    with damaged_shop(tmp_path, monkeypatch, 20, *mode) as drill:
        errors, unentered = drill.differences()
        assert "renew/8 is not booked" in errors
        assert unentered == drill.lost_orders
        recover_and_check(drill)


@pytest.mark.parametrize(
    ("paid", "booked", "error"),
    [
        ([("a", 1), ("a", 1)], [("a", 1), ("a", 1)], "a is paid twice"),
        ([], [], "a is never paid"),
        ([("a", 1)], [], "a is not booked"),
        ([("a", 1)], [("a", 1), ("a", 1)], "a is booked unpaid"),
    ],
)
def test_the_check_finds_wrong_books(paid, booked, error):
    assert book_errors(paid, booked, due=["a"]) == [error]
