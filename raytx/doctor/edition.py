"""Points out an app that declares no edition."""

from raytx.doctor import Diagnosis, Health
from raytx.editions.hazards import DECLARE_EDITION, NO_EDITION_NOTE
from raytx.orchestrator.application.app import App, edition_of


def examine_edition(app: App | None) -> list[Diagnosis]:
    if app is None or edition_of(app) is not None:
        return []
    return [Diagnosis("edition", Health.WARN, NO_EDITION_NOTE, DECLARE_EDITION)]
