"""Reads the tables of orders and arrivals that users export, with their numbers and times."""
