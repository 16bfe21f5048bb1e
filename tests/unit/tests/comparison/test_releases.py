import pytest

from tests.comparison.figures import Figures
from tests.comparison.releases import best_of, read_recording, write_recording
from tests.comparison.rows import EVERY_WORKLOAD
from tests.earlier_releases import PREVIOUS_VERSION

FIGURES = Figures((1.5, 2), 3, 2, 4)


def test_every_workload_is_recorded_as_it_is_now_defined():
    missing = EVERY_WORKLOAD.keys() - read_recording()[PREVIOUS_VERSION].keys()
    assert not missing, "run `python -m tests.comparison.run --record`"


def test_the_figures_of_a_changed_workload_are_not_used(tmp_path, monkeypatch):
    path = tmp_path / "recording"
    write_recording({PREVIOUS_VERSION: {"chain": FIGURES, "opposed": FIGURES}}, path)
    monkeypatch.setitem(EVERY_WORKLOAD, "opposed", EVERY_WORKLOAD["opposed"]._replace(shards=3))
    assert read_recording(path) == {PREVIOUS_VERSION: {"chain": FIGURES}}


@pytest.mark.parametrize(
    ("change", "is_kept"),
    [
        ({}, False),
        ({"commits_s": (1.5, 3), "charges": 4, "aborts_s": 5}, False),
        ({"commits_s": (1, 3)}, True),
        ({"commits_s": (1.5,)}, True),
        ({"commits_s": (1.5, 2, 9)}, True),
        ({"charges": 2}, True),
        ({"aborts_s": 3}, True),
    ],
)
def test_older_figures_are_kept_only_if_they_can_reveal_another_loss(change, is_kept):
    older = {"chain": FIGURES._replace(**change)}
    best = best_of({"older": older, PREVIOUS_VERSION: {"chain": FIGURES}})
    assert best == {"older": older if is_kept else {}, PREVIOUS_VERSION: {"chain": FIGURES}}
