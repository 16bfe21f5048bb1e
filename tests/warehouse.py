"""The app of docs/how-to/sql-service.md, under the name used there, for actors to import."""

from sql_example import FILES

exec(FILES["warehouse.py"])
