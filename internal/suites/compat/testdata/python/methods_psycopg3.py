"""Runs the cases of TestDriverMethods, one from each line of the standard input."""
import contextlib
import re
import sys

import psycopg
from common import same


def executemany(conn, sql, teams):
    conn.cursor().executemany(sql, teams)


def fetchone(conn, sql, teams):
    for args in teams:
        same(conn.execute(sql, args).fetchone(), ("",))


def pipeline(conn, sql, teams):
    with conn.pipeline():
        for args in teams:
            conn.execute(sql, args)


def stream(conn, sql, teams):
    for args in teams:
        same(list(conn.cursor().stream(sql, args)), [("",)] * 5)


with psycopg.connect("", autocommit=True) as conn:
    for line in sys.stdin:
        method, mode, prefix, sql = line.rstrip().split("\t")
        with conn.transaction() if mode == "transaction" else contextlib.nullcontext():
            globals()[method](conn, re.sub(r"\$\d", "%s", sql), [(prefix, 1), (prefix, 2)])
