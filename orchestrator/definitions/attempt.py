"""The block that `Tx.attempt` returns."""

from typing import TYPE_CHECKING

from raytx.orchestrator.app_code.coroutines import CallSite, calling_generator
from raytx.orchestrator.definitions.asked import Asked, FlowStep, GeneratorAttempt


class Attempt:
    """Collects the steps of an `async with` block, and gives them up if the block raises."""

    def __init__(self, asked: Asked, site: CallSite) -> None:
        self._asked = asked
        self._site = site
        self._in_generator: GeneratorAttempt | None = None
        self._steps: list[FlowStep] | None = None

    async def __aenter__(self) -> None:
        if self._steps is not None:
            self._asked.checked().refuse(
                "an attempt can be used only once: call tx.attempt() again"
            )
        self._steps = self._asked.checked().begin_attempt()
        if frame := calling_generator():
            self._in_generator = GeneratorAttempt(frame, self._site, self._steps)
            self._asked.generator_attempts.append(self._in_generator)

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        assert self._steps is not None
        if self._in_generator is not None:
            self._asked.end_generator_attempt(self._in_generator, kind)
        else:
            self._asked.end_attempt(self._steps, has_failed=kind is not None)

    # Hidden from type checkers, so that they still report these mistakes.
    if not TYPE_CHECKING:

        def __enter__(self, *_: object) -> None:
            self._asked.checked().refuse("write `async with tx.attempt():` to begin an attempt")

        __exit__ = __await__ = __enter__
