"""Checks the set-up of each `WebService`."""

from raytx.doctor import Diagnosis, Health
from raytx.orchestrator.application.app import App, rules_of


def examine_web_services(app: App) -> list[Diagnosis]:
    if not app.web_services:
        return []
    from raytx.actors.runtime.databases.web import setup_check  # noqa: PLC0415 - psycopg is an extra

    findings = []
    for name, service in app.web_services.items():
        check = f"web service {name}"
        rules = rules_of(app, name)
        mistakes = [
            Diagnosis(check, Health.BAD, *mistake)
            for mistake in setup_check.mistakes_of(service, rules)
        ]
        findings += mistakes or [Diagnosis(check, Health.OK, "its middleware is set up")]
        if not mistakes:
            findings += [
                Diagnosis(check, Health.WARN, *one)
                for one in setup_check.warnings_of(service, rules)
            ]
    return findings
