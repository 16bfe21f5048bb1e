"""Refuses the hazards in the requests of one `WebService` session."""

from collections.abc import Iterable, Iterator
from typing import Final

from raytx.actors.runtime.databases.web.envelope import (
    AFTER_A_FORM,
    EFFECTS,
    REDIRECTS,
    WebEnvelope,
    WebReply,
    WebRequest,
    is_redirect,
    is_success,
    redirect_remedy,
)
from raytx.actors.runtime.databases.web.outcomes import UPGRADE_MIDDLEWARE, Mistake, misfit
from raytx.hazards.rules import OF_MIDDLEWARE, Hazard, HazardRules, hazard_in
from raytx.lending.app_errors import whole_stack
from raytx.orchestrator.app_code.user_code import app_line

NO_REDIRECTS: Final = Mistake(
    "the app's middleware does not support `redirects_mean_success`", UPGRADE_MIDDLEWARE
)
_KEYED: Final = (
    "a writing request has an Idempotency-Key{}, so a cached answer could stand for a write that "
    "was rolled back: send no key, unless the app keeps its keys in the same database"
)
_CAUGHT: Final = (
    "a handler has caught the redirect ({}) of a writing request{}, whose writes were rolled back: "
    "{}"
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
        if problem := old_middleware(self._rules, reply, _possible_in(envelope)):
            self._meet(Hazard.OLD_MIDDLEWARE, str(problem))
        if not reply.responses:
            return
        status = reply.responses[-1].status
        if status in AFTER_A_FORM and envelope.redirects_succeed and REDIRECTS not in reply.knows:
            raise misfit(str(NO_REDIRECTS))
        is_kept = is_success(status, redirects_succeed=envelope.redirects_succeed)
        if is_redirect(status) and reply.has_written and not is_kept:
            line = app_line(whole_stack())
            self._redirect = _CAUGHT.format(status, line, redirect_remedy(status))

    def check_success(self) -> None:
        if self._redirect:
            self._meet(Hazard.CAUGHT_REDIRECT, self._redirect)

    def _meet(self, hazard: Hazard, text: str) -> None:
        if self._rules.refuses(hazard):
            raise misfit(self._rules.refusal(hazard, text))


def old_middleware(
    rules: HazardRules, reply: WebReply, further: Iterable[Hazard] = ()
) -> Mistake | None:
    """Describe a middleware that would let a hazard pass, although the app does not allow it."""
    # Only raytx-web lists effects. Even if it cannot refuse a further hazard, it warns of it.
    if EFFECTS in reply.knows:
        further = (one for one in further if one in map(hazard_in, reply.warnings))
    hazards = (*OF_MIDDLEWARE, *further)
    missing = [one for one in hazards if rules.refuses(one) and one not in reply.knows]
    if not missing:
        return None
    return Mistake(f"the app's middleware cannot refuse {', '.join(missing)}", UPGRADE_MIDDLEWARE)


def _possible_in(envelope: WebEnvelope) -> Iterator[Hazard]:
    """Yield the hazards that only some kinds of envelope can meet."""
    if envelope.prepare is None:
        yield Hazard.WRITE_IN_GET
    if envelope.open:
        yield Hazard.UNUSED_DATABASE
    if envelope.prepare and envelope.kept + len(envelope.requests) > 1:
        yield Hazard.MISSED_WORK
