"""Fills the node at a URL, and prints what many queries find there. It runs on any release."""

import json
import sys
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from itertools import product

from statehouse.integrations.langgraph import StatehouseStore

from statehouse import Statehouse

VALUES = [None, True, 0, 3, 7, 0.1, "0.10", "9.50", "100.00", "1e2", " 7", "", "heavy", "12 kg"]
VALUES += ["2026", "2026-03-01", "2026-03-01T00:00:00Z", "2026-03-01T01:00+02:00", "PT2H"]
VALUES += ["2026-03-01T10:30:00+0200", "2026-03-01T09:00:00Z", ["urgent"], {"eur": 7000}]
OPERANDS = [True, 50, 0.1, "4", "50.00", "urgent", Decimal("9.5"), timedelta(hours=1)]
OPERANDS += [date(2026, 3, 1), datetime(2026, 3, 1, tzinfo=UTC), "2026-03-01T09:00Z"]


def all_pages(client, **options):
    rows = page = client.query("store/", limit=3, **options)
    while page := client.query("store/", limit=3, cursor=page[-1].cursor, **options):
        rows = rows + page
    return [row.key for row in rows]


def results(client):
    store = StatehouseStore(client)
    for number, value in enumerate(VALUES):
        store.put(("wares",), f"{number}", {"x": value})
        if number % 3 == 0:
            store.put(("wares",), f"{number} large", {"x": value, "padding": "-" * 70_000})
    store.put(("wares",), "absent", {})
    for descending in (False, True):
        yield f"order {descending}", all_pages(client, order_by="x", descending=descending)
    for name, operand in product(["$lt", "$gte", "$eq", "$ne", "$contains"], OPERANDS):
        where = {"x": {name: operand}}
        rows = [row.key for row in client.query("store/", where=where, order_by="x")]
        items = [item.key for item in store.search(("wares",), filter=where, limit=99)]
        yield repr(where), [rows, client.count("store/", where=where), items]


if __name__ == "__main__":
    with Statehouse(sys.argv[1]) as connected:
        json.dump(dict(results(connected)), sys.stdout)
