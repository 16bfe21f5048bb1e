"""Looks up the labels, results, waits and relatives of transactions."""
