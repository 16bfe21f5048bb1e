"""Lets a test change a command's fields by name, whichever group of terms has them."""

from msgspec.structs import replace


def changed(command, **fields):
    for group in "call", "locks", "sql":
        terms = getattr(command, group)
        own = {name: fields.pop(name) for name in terms.__struct_fields__ if name in fields}
        command = replace(command, **{group: replace(terms, **own)})
    return replace(command, **fields)
