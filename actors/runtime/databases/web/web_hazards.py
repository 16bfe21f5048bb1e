"""Refuses the hazards in the requests of one `WebService` session."""

from typing import Final

from raytx.actors.runtime.databases.web.envelope import (
    AFTER_A_FORM,
    REDIRECTS,
    WebEnvelope,
    WebReply,
    WebRequest,
)
from raytx.actors.runtime.databases.web.outcomes import misfit
from raytx.hazards.rules import OF_MIDDLEWARE, Hazard, HazardRules
from raytx.lending.app_errors import whole_stack
from raytx.orchestrator.app_code.user_code import app_line

NO_REDIRECTS: Final = (
    "the app's middleware does not support `redirects_mean_success`: use the current raytx-web on "
    "every replica"
)
_KEYED: Final = (
    "a writing request has an Idempotency-Key{}, so a cached answer could stand for a write that "
    "was rolled back: send no key, unless the app keeps its keys in the same database"
)
_CAUGHT: Final = (
    "a handler has caught the redirect ({}) of a writing request{}, whose writes were rolled back: "
    "if this app's redirects mean success, set `redirects_mean_success = True` on the service"
)


class WebHazards:
    """Its checks raise `StepFailedError`, unless the app allows the hazard."""

    def __init__(self, rules: HazardRules) -> None:
        self._rules = rules
        # Describes a redirect that has rolled back some writes of the running step.
        self._redirect = ""

    def enter_step(self) -> None:
        self._redirect = ""

    def check_requests(self, requests: list[WebRequest]) -> None:
        """Raytx does not replace the key, because that would defeat the app's own use of it."""
        names = (name.lower() for one in requests if one.writes for name, _ in one.headers)
        hazard = Hazard.IDEMPOTENCY_KEY
        if self._rules.refuses(hazard) and any(name.endswith("idempotency-key") for name in names):
            self._meet(hazard, _KEYED.format(app_line(whole_stack())))

    def check_reply(self, envelope: WebEnvelope, reply: WebReply) -> None:
        """Call this before the handler gets the responses."""
        if problem := old_middleware(self._rules, reply):
            self._meet(Hazard.OLD_MIDDLEWARE, problem)
        if not reply.responses:
            return
        status = reply.responses[-1].status
        if status not in AFTER_A_FORM:
            return
        if envelope.redirects_succeed and REDIRECTS not in reply.knows:
            raise misfit(NO_REDIRECTS)
        if reply.has_written and not envelope.redirects_succeed:
            self._redirect = _CAUGHT.format(status, app_line(whole_stack()))

    def check_success(self) -> None:
        if self._redirect:
            self._meet(Hazard.CAUGHT_REDIRECT, self._redirect)

    def _meet(self, hazard: Hazard, text: str) -> None:
        if self._rules.refuses(hazard):
            raise misfit(self._rules.refusal(hazard, text))


def old_middleware(rules: HazardRules, reply: WebReply) -> str:
    """Describe a middleware that would miss a hazard that the app does not allow."""
    missing = [one for one in OF_MIDDLEWARE if rules.refuses(one) and one not in reply.knows]
    if not missing:
        return ""
    return (
        f"the app's middleware cannot detect {', '.join(missing)}: use the current raytx-web on "
        "every replica"
    )
