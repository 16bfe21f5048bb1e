"""The orders and other inputs that the load generator submits."""
