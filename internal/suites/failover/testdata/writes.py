"""Writes until its standard input ends, and connects again after an error. It prints each error, and the first write after it."""
import select
import sys
import time

import psycopg

conn, wrote = None, False
while not select.select([sys.stdin], [], [], 0)[0]:
    try:
        if conn is None:
            conn = psycopg.connect(autocommit=True)
        conn.execute("INSERT INTO writes VALUES (1)")
        if not wrote:
            print("wrote", flush=True)
        wrote = True
    except psycopg.Error as e:
        print("error", e.sqlstate or str(e).splitlines()[0], flush=True)
        conn, wrote = None, False
    time.sleep(0.01)
