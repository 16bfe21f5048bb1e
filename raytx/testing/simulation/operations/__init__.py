"""What operators do to a whole deployment: reloads, migrations, backups and restores."""
