"""Remembers which deployment this actor belongs to, so that handlers can open clients to it."""

from raytx.wire.runs import of_start

_namespace = ""


def become_actor_of(namespace: str) -> None:
    global _namespace  # noqa: PLW0603 - a fact about the process, which handlers cannot pass on
    _namespace = namespace


def is_actor_of(namespace: str) -> bool:
    return of_start(namespace) == of_start(_namespace)
