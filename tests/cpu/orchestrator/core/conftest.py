from unit.orchestrator.core.conftest import checked_effects  # noqa: F401 - fixtures
