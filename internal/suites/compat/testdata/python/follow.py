"""Follows the table from one node to the next, and prints the copy that it has made."""
import json
import os

import psycopg

copy, since = {}, 1  # too long ago: the first answer is an error
for turn, port in enumerate(os.environ["NODES"].split() * 1000):
    with psycopg.connect(port=port, autocommit=True) as conn:
        conn.execute("SELECT raftable('connected', %s)", (str(turn),))
        for _ in range(10):
            try:
                rows = conn.execute("SELECT revision, key, value FROM raftable_changes(%s, timeout_ms => 1000)", (since,)).fetchall()
            except psycopg.Error as e:
                if e.sqlstate != "72000":
                    raise
                copy, since = {}, None
                continue
            for revision, key, value in rows:
                if key is None:
                    since = revision
                elif value is None:
                    copy.pop(key, None)
                else:
                    copy[key] = value
            if "end" in copy:
                print(json.dumps(copy))
                raise SystemExit
