import pytest

from tests.comparison.figures import Figures
from tests.comparison.releases import COMMITS, read_recording, recording_of, write_recording
from tests.comparison.rows import EVERY_WORKLOAD


@pytest.mark.parametrize("release", COMMITS)
def test_every_workload_is_recorded_as_it_is_now_defined(release):
    missing = EVERY_WORKLOAD.keys() - read_recording(recording_of(release)).keys()
    assert not missing, "run `python -m tests.comparison.run --record`"


def test_the_figures_of_a_changed_workload_are_not_used(tmp_path, monkeypatch):
    path = tmp_path / "recording"
    figures = Figures((1.5, 2), 3, 2, 4)
    write_recording(path, {"chain": figures, "opposed": figures})
    monkeypatch.setitem(EVERY_WORKLOAD, "opposed", EVERY_WORKLOAD["opposed"]._replace(shards=3))
    assert read_recording(path) == {"chain": figures}
