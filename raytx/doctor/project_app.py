"""Points out a project's app that has not been checked, because it is not deployed yet."""

from raytx.doctor import Diagnosis, Health
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.values.shell_words import shell_word


def examine_project(place: Place, app: str) -> list[Diagnosis]:
    if not app or place.record() is not None:
        return []
    found = "not deployed yet, so its databases and web services were not checked"
    return [Diagnosis("app", Health.WARN, found, f"add --app {shell_word(app)}")]
