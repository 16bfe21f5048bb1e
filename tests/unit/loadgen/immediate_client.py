"""A client that answers without a deployment."""

from __future__ import annotations

from raytx.client.handle import Handle, Outcome, OutcomeKind

COMMITTED = Outcome("t", "k", OutcomeKind.COMMITTED)


class ImmediateClient:
    """Answers within `submit` by a script: a list of answers per key, then COMMITTED."""

    def __init__(self, script=None):
        self.script = {key: list(answers) for key, answers in (script or {}).items()}
        self.submitted = []

    def answer(self, key):
        answers = self.script.get(key)
        return answers.pop(0) if answers else COMMITTED

    def submit(self, saga, data, *, key):
        self.submitted.append(key)
        handle = Handle(key, 0, lambda handle: handle)
        self.settle(handle)
        return handle

    def settle(self, handle):
        answer = self.answer(handle.key)
        if answer is not None:
            handle.settle(*((answer, None) if isinstance(answer, Outcome) else (None, answer)))
