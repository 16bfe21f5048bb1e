"""How raytx's own services lend their transactions."""

from typing import Final

from raytx.lending.loan import Lender
from raytx.orchestrator.app_code.user_code import app_line
from raytx.orchestrator.storage.postgres.app_transaction import TransactionMisusedError

SERVICE: Final = Lender(
    app_line, TransactionMisusedError, 'use a DatabaseService with transaction_isolation = "{}"'
)
