"""What each rule means to a user. The manual's list of rules is generated from this table."""

from collections.abc import Mapping
from typing import Final

from raytx.orchestrator.core.policy.verdicts import RuleName

EXPLANATIONS: Final[Mapping[str, str]] = {
    RuleName.BACKOFF: "A step has failed, and is retried after a pause."
}
