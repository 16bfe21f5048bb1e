"""Scratch databases, and the harnesses that drive services on them."""
