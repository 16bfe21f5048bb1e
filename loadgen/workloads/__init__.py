"""The orders, transfers and other inputs that the load generator submits."""
