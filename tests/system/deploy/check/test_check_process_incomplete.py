"""A deploy check that could not run has not passed."""

from contextlib import closing

import pytest
from msgspec.structs import replace

from raytx.deploy.check.app_definitions import definitions_of
from raytx.deploy.check.check_process import check_deploy, obstacles_of_loaded
from raytx.deploy.code_copy import CodeCopier, entries_of
from raytx.deploy.reloads.reload import check_reload
from raytx.errors import DefiniteError
from system.deploy.check.hostel_releases import APP, DEARER, Hostel
from system.deploy.check.hostel_releases import hostel as hostel

HARMLESS = ("a reviewer", "the manager")
CRASHES = ('Letter(text="Welcome")', "__import__('os')._exit(1)")
# The check's processes import the app, which makes a function of the check fail without running.
BREAKING = """import sys
if "check_process" in sys.argv[0]:
    sys.modules["raytx.deploy.check.replay_check"].Replay._check_steps = None
"""
BREAKS_THE_CHECK = ("app = App(", f"{BREAKING}app = App(")


def keep_copy(hostel: Hostel, *edits):
    """Make this code the previous release, and return the file of its copy."""
    hostel.load(*edits)
    with closing(CodeCopier(hostel.place.path, APP, [str(hostel.folder)])) as copier:
        code = copier.wait()
    record = hostel.place.record()
    definitions = replace(record.definitions, code=code.digest)
    hostel.place.write_record(replace(record, code=code.digest, definitions=definitions))
    (entry,) = entries_of(hostel.place.path, code)
    return code.digest, hostel.folder / entry / "edited_hostel.py"


def test_a_crash_of_the_check_itself_fails_and_blames_raytx(hostel: Hostel) -> None:
    hostel.run("waits")
    keep_copy(hostel, BREAKS_THE_CHECK)
    hostel.load(BREAKS_THE_CHECK, HARMLESS)
    with pytest.raises(DefiniteError, match=r"TypeError.*a fault in raytx"):
        check_reload(hostel.place, working_dir=str(hostel.folder))


def test_a_crash_of_the_check_in_this_process_blames_raytx(hostel: Hostel, monkeypatch) -> None:
    hostel.run("waits")
    app = hostel.load(HARMLESS)
    monkeypatch.setattr("raytx.deploy.check.replay_check.Replay._check_steps", None)
    with pytest.raises(DefiniteError, match=r"TypeError.*a fault in raytx"):
        obstacles_of_loaded(hostel.place, app, definitions_of(app, APP, ""))


def test_a_crash_of_both_releases_is_an_obstacle_until_it_is_fixed(hostel: Hostel) -> None:
    (waits,) = hostel.run("waits")
    keep_copy(hostel, CRASHES)
    hostel.load(CRASHES, HARMLESS)
    with pytest.raises(DefiniteError, match=f"{waits} cannot be checked"):
        check_reload(hostel.place, working_dir=str(hostel.folder))
    hostel.load(HARMLESS)
    assert check_reload(hostel.place, working_dir=str(hostel.folder)).is_changed


def test_unsent_requests_need_the_previous_code(hostel: Hostel, monkeypatch) -> None:
    def start(*edits) -> None:
        hostel.load(*edits)
        check_deploy(hostel.place, APP, None, [str(hostel.folder)])

    (waits,) = hostel.run("waits")
    digest, copied = keep_copy(hostel)
    copied.write_text("from raytx import a_name_that_is_gone")
    monkeypatch.setenv("RAYTX_SKIP_RELEASE", "another")
    refusal = f"{waits} cannot be checked.*a_name_that_is_gone.*RAYTX_SKIP_RELEASE={digest}"
    with pytest.raises(DefiniteError, match=refusal):
        start(HARMLESS)
    monkeypatch.setenv("RAYTX_SKIP_RELEASE", digest)
    start(HARMLESS)
    with pytest.raises(DefiniteError, match="field 'amount' differs"):
        start(DEARER)
