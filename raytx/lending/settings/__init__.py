"""Keeps the settings of borrowers apart, although they share one session."""
