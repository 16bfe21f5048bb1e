"""Points out a project's app that has not been checked, because it is not deployed yet."""

from raytx.doctor import Diagnosis, Health
from raytx.orchestrator.storage.place import Place


def examine_project(place: Place, app: str) -> list[Diagnosis]:
    if not app or place.record() is not None:
        return []
    found = "not deployed yet, so its databases and web services were not checked"
    return [Diagnosis("app", Health.WARN, found, f"add --app {app}")]
