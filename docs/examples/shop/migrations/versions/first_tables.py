"""Create the tables, and stock ten lamps."""

import sqlalchemy as sa
from alembic import op

revision = "first_tables"
down_revision = None


def upgrade() -> None:
    op.create_table(
        "products",
        sa.Column("sku", sa.String, primary_key=True),
        sa.Column("cents", sa.Integer, nullable=False),
        sa.Column("stock", sa.Integer, nullable=False),
    )
    op.create_table(
        "orders",
        sa.Column("id", sa.String, primary_key=True),
        sa.Column("sku", sa.String, nullable=False),
        sa.Column("cents", sa.Integer, nullable=False),
        sa.Column("payment", sa.String, nullable=False),
        sa.Column("status", sa.String, nullable=False),
        sa.Column("refunded", sa.Integer, nullable=False),
    )
    op.execute("INSERT INTO products VALUES ('lamp', 4000, 10)")
