"""The rules of `core/policy` that a service applies too. They are pure functions, like the others.

A service alone knows how its step has failed, and how old the key of its call is. `core/policy`
lists all rules, and explains their terms.
"""
