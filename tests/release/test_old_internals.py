"""`.ci/previous` leaves out the core's old tests, and points the others to names that have moved."""

import pytest

from release.old_internals import CORE, Locations, adapt, relocated

SOURCE = {
    "core/effects.py": "class Effects: ...",
    "core/commit/parking.py": "from raytx.orchestrator.limits import SIZE_MAX\nclass Parking: ...",
    "core/policy/failures.py": "FAULT_ATTEMPTS: int = 8",
    "wire/reasons.py": "CURES = ''",
}


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@pytest.mark.parametrize(("old", "new"), [
    ("from ~.effects import Effects", "from ~.effects import Effects"),
    ("from ~.parking import Gone", "from ~.parking import Gone"),
    ("from ~ import effects, parking as p", "from ~ import effects\nfrom ~.commit import parking as p"),
    ("  from ~.parking import (\n    FAULT_ATTEMPTS,\n    Parking,\n  )",
     "  from ~.policy.failures import FAULT_ATTEMPTS\n  from ~.commit.parking import Parking"),
    ("from ~.replacements import CURES", "from raytx.orchestrator.wire.reasons import CURES"),
    ('patch("~.parking.SIZE_MAX", 1)', 'patch("~.commit.parking.SIZE_MAX", 1)'),
    ('Edit("~.parking:Parking.record")', 'Edit("~.commit.parking:Parking.record")')])
def test_a_name_is_taken_from_its_present_module(tmp_path, old, new):
    write(tmp_path / "orchestrator", SOURCE)
    assert relocated(old.replace("~", CORE), Locations(tmp_path)) == new.replace("~", CORE)


@pytest.mark.parametrize(("old", "new"), [
    ("from raytx.deploy.settle import settle", "from raytx.deploy.databases.settle import settle"),
    ("from raytx.deploy import settle", "from raytx.deploy.databases import settle"),
    ("from raytx.admin.gone import settle", "from raytx.admin.gone import settle"),
    ("from raytx.testing import given", "from raytx.testing import given")])
def test_a_name_is_followed_within_its_package_unless_it_was_exported(tmp_path, old, new):
    write(tmp_path / "raytx", {"deploy/databases/settle.py": "def settle(): ...", "testing/scenario.py": "def given(): ..."})
    assert relocated(old, Locations(tmp_path)) == new


def test_only_the_cores_own_tests_are_left_out(tmp_path):
    uses_a_constant = f"from {CORE}.parking import FAULT_ATTEMPTS"
    kept = ["tests/simulation/test_a.py", "tests/unit/orchestrator/core/bench.py", "tests/unit/orchestrator/shard/test_b.py"]
    left_out = ["tests/cpu/orchestrator/core/test_c.py", "tests/unit/orchestrator/core/flows/test_d.py"]
    write(tmp_path / "orchestrator", SOURCE)
    write(tmp_path, dict.fromkeys(kept + left_out, uses_a_constant))
    adapt(tmp_path)
    found = {path.relative_to(tmp_path).as_posix(): path.read_text() for path in tmp_path.glob("tests/**/*.py")}
    assert found == dict.fromkeys(kept, f"from {CORE}.policy.failures import FAULT_ATTEMPTS")
