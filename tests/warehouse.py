"""The app of docs/how-to/sql-service.md, by the name that it has there; actors import it."""

from sql_example import FILES

exec(FILES["warehouse.py"])
