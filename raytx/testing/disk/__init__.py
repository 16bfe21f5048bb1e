"""A simulated disk for the real databases: it loses unsynced data, fills up and fails."""
