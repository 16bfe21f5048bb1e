"""The messages that processes exchange, the records that the log stores, and their ids.

These are data formats, so a change must keep earlier messages and stored records readable.
"""
