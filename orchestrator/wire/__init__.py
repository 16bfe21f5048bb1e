"""What processes send to each other and what the log stores: messages, records and ids.

These are data formats, so a change must keep earlier messages and stored records readable.
"""
