"""Finds and finishes the prepared transactions in the services' own databases."""
