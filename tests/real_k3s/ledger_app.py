"""Runs in the ledger's pod, and commits rows to SQLite until it is killed. As PID 1, it ignores SIGTERM.

After each commit, it also notes the row in a file outside its volume, which no restore changes.
"""

import os
import sqlite3
import time
from pathlib import Path

pod = os.environ["HOSTNAME"]
database = sqlite3.connect("/ledger/ledger.db", isolation_level=None)
database.execute("pragma journal_mode = wal")
database.execute("pragma wal_autocheckpoint = 50")
database.execute("create table if not exists entries (pod, time_ns unique, filling)")

with Path("/receipts", pod).open("a", buffering=1) as receipts:
    while True:
        time_ns = time.time_ns()
        database.execute("insert into entries values (?, ?, randomblob(500))", (pod, time_ns))
        receipts.write(f"{time_ns}\n")
        time.sleep(0.05)
