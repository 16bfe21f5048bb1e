"""The messages with which a client without the app has a shard validate its inputs."""

from raytx.wire.messages import Wire


class RawInput(Wire, frozen=True):
    """A flow's input as the caller has passed it."""

    flow: str
    # The result of `encode_data`.
    data: bytes
    # For each model class in the data: its module, its name, and the fields that the caller set.
    given_fields: list[tuple[str, str, list[str]]]


class ValidatedInput(Wire, frozen=True):
    """The encoded input to submit, or else the error."""

    payload: bytes
    code: str = ""
    message: str = ""
    field: str = ""
    # Whether the input was refused only because the client's models are not the deployed ones.
    code_differs: bool = False
