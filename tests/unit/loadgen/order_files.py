"""Writes files of orders in various formats."""

from __future__ import annotations

from datetime import datetime

HEADER = [
    "InvoiceNo",
    "StockCode",
    "Description",
    "Quantity",
    "InvoiceDate",
    "UnitPrice",
    "CustomerID",
    "Country",
]
ROWS = [
    ["700001", "10002", "INFLATABLE GLOBE", "48", "2011-03-13 09:05:00", "0.85", "14001", "France"],
    [
        "700001",
        "21791A",
        "GAME, FOUR PLAYERS",
        "24",
        "2011-03-13 09:05:00",
        "1250.25",
        "14001",
        "France",
    ],
    ["700002", "22326", "LUNCH BOX", "1200", "2011-03-14 10:10:00", "4.95", "", "Norway"],
    [
        "C700003",
        "10002",
        "INFLATABLE GLOBE",
        "-6",
        "2011-03-15 11:00:00",
        "0.85",
        "14001",
        "France",
    ],
    ["700004", "22326", "LUNCH BOX", "1200", "2011-03-16 12:00:00", "4.95", "14002", "Norway"],
]


def text(rows=ROWS, header=HEADER, separator=",", end="\n", quote=None):
    def cell(value):
        return f'"{value}"' if separator in value or quote else value

    return end.join(separator.join(map(cell, row)) for row in [header, *rows]) + end


def save(tmp_path, content, name="orders.csv"):
    path = tmp_path / name
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


def typed(row):
    numbers = [
        float(row[3]),
        datetime.fromisoformat(row[4]),
        float(row[5]),
        float(row[6]) if row[6] else None,
    ]
    return [row[0] if row[0][0] == "C" else int(row[0]), row[1], row[2], *numbers, row[7]]
