from unit.actors.conftest import any_rig, rig  # noqa: F401 - fixtures
