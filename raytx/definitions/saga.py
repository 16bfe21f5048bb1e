"""A transaction that declares all its steps in advance."""

from dataclasses import dataclass

from raytx.definitions.definition import Definition, Step
from raytx.errors import DefiniteError, ErrorCode
from raytx.wire.replacements import plain_name


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Saga(Definition):
    """A transaction whose steps are declared in advance, instead of written as a `Flow`.

    A label's value has at most 256 characters, and None leaves the label out.

    The samples from `example` must all differ, and any data that they need must be seeded by
    `App.opening`. They also show users what an input looks like. Both `example` and `business_key`
    must be deterministic, because raytx calls them more than once, and in different processes.

    Args:
        name: lower-case letters, digits and _.
        version: a number from 1; increase it when steps or requests change.
        input: pydantic model of the input.
        steps: the `Step` objects, in any order. Their `after` arguments decide when they run.
        deadline_ms: default time allowed for the decision, 1 ms to 24 h; may be a `timedelta`.
        business_key: as for a `Flow`.
        labels: a pure function that returns up to 8 labels for an input, such as `{"customer":
            order.email}`. `Client.transactions` and `raytx forget` find transactions by their
            labels.
        rollback_order: by default, a step is undone only after the steps that depend on it. Pass
            `RollbackOrder.PARALLEL` if the steps are independent reservations.
        example: a function that returns the nth sample input (from 0), as plain data or the model.
            `raytx test` and `raytx load` submit the samples.

    Raises:
        DefiniteError: E_SAGA_DEFINITION, naming the saga and the step.
    """

    is_flow = False

    def _check_steps(self) -> None:
        if all(step.is_performed for step in self.steps):
            raise DefiniteError(
                ErrorCode.SAGA_DEFINITION,
                f"saga {self.name!r} has no step that prepares: add at least one that is neither "
                "after_commit nor after_abort",
            )


def steps_of(outline: str) -> list[Step]:
    """Build steps from a `Saga.outline`. They can be committed again, but not prepared."""
    return [
        Step(name=plain_name(name), service=service, request=lambda _: None).renamed(name)
        for name, _, service in (item.partition("@") for item in outline.split())
    ]
