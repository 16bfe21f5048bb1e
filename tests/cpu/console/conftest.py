from unit.console.conftest import portal  # noqa: F401 - fixtures
