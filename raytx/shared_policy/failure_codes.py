"""The groups of error codes that the rules tell apart."""

from typing import Final

from raytx.errors import ErrorCode

# A subflow's child that has aborted with one of these codes has met a bug.
BUG_CODES: Final = (
    ErrorCode.SERVICE_ERROR,
    ErrorCode.SERVICE_DEFINITION,
    ErrorCode.FLOW_FAILED,
    ErrorCode.BUILDER_FAILED,
)
OUTAGES: Final = (ErrorCode.SERVICE_UNAVAILABLE, ErrorCode.UNAVAILABLE, ErrorCode.DISK_FULL)
