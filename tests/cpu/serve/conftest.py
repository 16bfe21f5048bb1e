from unit.serve.conftest import client, directory  # noqa: F401 - fixtures
