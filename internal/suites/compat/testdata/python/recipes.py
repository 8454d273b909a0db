"""Runs the SQL of docs/recipes.md with psycopg in its default mode, without autocommit, and checks the outcomes.

The arguments are the page, and the ports of three proxies: for a standby, with the page's access rules, and with these
rules and table-role.
"""
import concurrent.futures
import re
import sys
import threading
import time

import psycopg

PAGE, STANDBY, RULED, CLOSED = sys.argv[1:]


def read_sections():
    """Returns the text of each section, by its heading."""
    with open(PAGE, encoding="utf-8") as page:
        return dict(section.split("\n", 1) for section in re.split(r"(?m)^##+ ", page.read()))


def read_blocks():
    """Returns the statements of each SQL block, by the heading of the block and its number under that heading."""
    blocks = {}
    for heading, section in SECTIONS.items():
        # The extension's suite runs the blocks that need the extension.
        for n, block in enumerate(re.findall(r"(?s)(?<!with the extension -->\n)```sql\n(.*?)```", section)):
            lines = (line.split("--")[0].strip() for line in block.replace("\n  ", " ").splitlines())
            blocks[heading, n] = [line for line in lines if line]
    return blocks


SECTIONS = read_sections()
BLOCKS = read_blocks()
unused = set(BLOCKS)


class Client:
    """A connection that commits only where the page has COMMIT."""

    def __init__(self, name="host-a", **options):
        self.db, self.name, self.variables = psycopg.connect(**options), name, {}

    def steps(self, heading, n=0):
        """Runs a block statement by statement, and yields the rows of each statement."""
        unused.discard((heading, n))
        for line in BLOCKS[heading, n]:
            if line == "BEGIN;":
                continue
            if line == "COMMIT;":
                self.db.commit()
                yield None
                continue
            sql = line.removesuffix("\\gset").replace("host-a", self.name).replace("%", "%%")
            cursor = self.db.execute(re.sub(r"(?<!:):(?:'(\w+)'|(\w+))", lambda m: f"%({m[1] or m[2]})s", sql), self.variables)
            rows = cursor.fetchall() if cursor.description else None
            if line.endswith("\\gset"):
                self.variables.update(zip((c.name for c in cursor.description), rows[0]))
            yield rows

    def run(self, heading, n=0):
        return list(self.steps(heading, n))


other = psycopg.connect(autocommit=True)


def ask(sql, db=other):
    return db.execute(sql).fetchone()[0]


def get(key):
    return ask(f"SELECT raftable('{key}')")


def expire(key):
    """Deleting a key ends its lease, as an expiry does."""
    other.execute(f"SELECT raftable('{key}', NULL)")


def same(got, want):
    assert got == want, f"got {got!r}, want {want!r}"


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "not in time"
        time.sleep(0.005)


def fails(state, action):
    try:
        action()
    except psycopg.Error as e:
        same(e.sqlstate, state)
    else:
        raise AssertionError(f"no error {state}")


def exclusive(heading):
    """Checks a recipe that acquires a lease first, and releases it last."""
    first = Client().steps(heading)
    [(token,)] = next(first)
    same(next(Client("host-b").steps(heading)), [(None,)])
    assert all(rows == [(token,)] for rows in first)
    assert next(Client("host-b").steps(heading))[0][0] > token


def fencing():
    heading = "Fencing tokens"
    old, new = Client(), Client("host-b")
    old.run(heading)
    same(old.run(heading, 1), [[(True,)]])
    expire("billing")
    same(old.run(heading, 1), [[(False,)]])
    del BLOCKS[heading, 0][0]  # the table exists now
    new.run(heading)
    same(old.run(heading, 1), [[(False,)]])
    same(new.run(heading, 1), [[(True,)]])
    del BLOCKS[heading, 0][0]  # the old leader continues with its token
    fails("23502", lambda: old.run(heading))
    old.db.rollback()
    same(ask("SELECT balance FROM accounts"), 90)


def expires(key):
    return ask(f"SELECT token IS NOT NULL FROM raftable_changes() WHERE key = '{key}'")


def outsider_fails(heading, key):
    """Checks that the page's rule keeps another user from changing a key, and that table-role also hides it."""
    before = get(key)
    for port in RULED, CLOSED:
        fails("42501", lambda: Client(port=port, user="outsider").run(heading))
        with psycopg.connect(port=port, user="outsider", autocommit=True) as db:
            fails("42501", lambda: db.execute("SELECT raftable(%s, NULL)", [key]))
    with psycopg.connect(port=CLOSED, user="outsider", autocommit=True) as db:
        fails("42501", lambda: db.execute("SELECT raftable(%s)", [key]))
        fails("42501", lambda: db.execute("SELECT * FROM raftable()"))
    same(get(key), before)


def sessions():
    heading = "Sessions"
    client = Client(port=CLOSED)
    same(client.run(heading)[-1], [("ann",)])
    outsider_fails(heading, "session/4f2a")
    same(expires("session/4f2a"), True)
    same(client.run(heading, 1), [[(True,)]])
    same(expires("session/4f2a"), True)
    expire("session/4f2a")
    same(client.run(heading, 1), [[(False,)]])
    same(get("session/4f2a"), None)


def login_codes():
    heading = "Login codes"
    Client(port=CLOSED).run(heading)
    outsider_fails(heading, "code/ann")
    outsider_fails(heading, "code/ann/attempts")
    same(expires("code/ann"), True)
    same(Client(port=CLOSED).run(heading, 1), [[(True,)]])
    same(Client().run(heading, 1), [[(False,)]])
    other.execute("SELECT raftable_expiring('code/ann', 'another', '5 min')")
    same(Client().run(heading, 1), [[(False,)]])


def redemptions(statement, clients, gated=False):
    """Runs a statement in all clients at once, and returns how many of them accept the token.

    With gated, PostgreSQL blocks each statement between its read and its write, until all clients have read.
    """
    start = threading.Barrier(len(clients))
    if gated:
        statement = statement.replace("SELECT ", "SELECT pg_advisory_xact_lock_shared(7), ", 1)

    def redeem(db):
        start.wait()
        row = db.execute(statement).fetchone()
        return row is not None and None not in row and False not in row

    with concurrent.futures.ThreadPoolExecutor(len(clients)) as pool:
        with other.transaction():
            other.execute("SELECT pg_advisory_xact_lock(7)")
            results = pool.map(redeem, clients)
            if gated:
                until(lambda: ask("SELECT count(*) FROM pg_locks WHERE objid = 7 AND NOT granted") == len(clients))
        return sum(results)


def single_use_tokens():
    """Four clients race for a token. Each of the page's wrong forms must fail one of the checks."""
    heading, key = "Single-use tokens", "'code/9f86d0'"
    same(Client(port=CLOSED).run(heading)[-1], [("ann", True)])
    issue, redeem = BLOCKS[heading, 0]
    clients = [psycopg.connect(autocommit=True) for _ in range(4)]

    def outcome(statement):
        other.execute(issue)
        return {"raced": redemptions(statement, clients, gated=True), "unknown": redemptions(statement, clients)}

    same(outcome(redeem), {"raced": 1, "unknown": 0})
    for _ in range(20):
        other.execute(issue)
        same(redemptions(redeem, clients), 1)

    get_and_delete, unguarded_swap = re.findall(r"`(SELECT .*?)`", SECTIONS[heading].replace("$1", key))
    same(outcome(get_and_delete), {"raced": 4, "unknown": 0})
    same(outcome(unguarded_swap), {"raced": 1, "unknown": 4})


def webhooks():
    heading = "Duplicate webhooks"
    with concurrent.futures.ThreadPoolExecutor() as pool:
        results = pool.map(lambda client: client.run(heading)[0][0][0], [Client(f"host-{n}") for n in range(4)])
        same(sorted(results), [False, False, False, True])
    same(expires("hook/evt_1042"), True)


def delete_by_prefix():
    other.execute("SELECT raftable('tmp/a', '1'), raftable('tmp/b', '2'), raftable('tmp2', '3')")
    same([len(Client().run("Delete by prefix")[0]) for _ in range(2)], [2, 0])
    same([get("tmp/a"), get("tmp/b"), get("tmp2")], [None, None, "3"])


def running_job():
    heading = "Skip a job that is already running"
    first = Client().steps(heading)
    [(token,)] = next(first)
    rival = Client("host-b")
    second = rival.steps(heading)
    same(next(second), [(None,)])
    same(ask("SELECT 1", rival.db), 1)  # its transaction has not failed
    list(second), list(first)
    until(lambda: (rival.run(heading)[0][0][0] or 0) > token)


def daily_job():
    heading = "A daily job on one host"
    assert "now()" not in BLOCKS[heading, 0][0]  # a test cannot keep a transaction open over midnight
    other.execute("SELECT raftable('job/report', '2000-01-01 host-c')")
    same(Client().run(heading), [[(True,)]])
    day = get("job/report")[:10]
    assert Client("host-b").run(heading) == [[]] or get("job/report")[:10] > day


def migration():
    heading = "Distributed lock for schema migrations"
    hosts = [Client(), Client()]
    for host in hosts:
        host.db.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
    first, second = (host.steps(heading) for host in hosts)

    def version(steps):
        """Runs the statements up to the one after the lock."""
        next(rows for rows in steps if rows)
        return next(steps)

    same(version(first), [(41,)])
    with concurrent.futures.ThreadPoolExecutor() as pool:
        # The second host has run a query, so it has a snapshot if its isolation level keeps one.
        next(second)
        hosts[1].db.execute("SELECT 1")
        waiting = pool.submit(version, second)
        list(first)
        same(waiting.result(), [(42,)])
    hosts[1].db.rollback()


def flags():
    other.execute("SELECT raftable('app/mode', 'light')")
    [(_, settings)], _, changes = Client().run("Feature flags and configuration")
    same(settings, {"app/mode": "light"})
    same([row[1:] for row in changes], [("app/mode", "dark"), (None, None)])


def related_keys():
    heading = "Related keys"
    client = Client()
    same(client.run(heading)[1], [("pg2", "5433", "app")])
    same(client.run(heading, 1), [[(True,)]])
    same(Client().run(heading, 1), [[(False,)]])
    with concurrent.futures.ThreadPoolExecutor() as pool:
        writer = pool.submit(lambda: [client.run(heading) + client.run(heading, 1) for _ in range(20)])
        reader = Client()
        while not writer.done():
            assert reader.db.execute(BLOCKS[heading, 0][1]).fetchone() in [("pg2", "5433", "app"), ("pg3", "5434", "app")]
        writer.result()


def cache():
    heading = "Cache invalidation"
    writer = Client()
    steps = writer.steps(heading)
    next(steps), next(steps)
    writer.db.rollback()
    since = ask("SELECT max(revision) FROM raftable_changes()")
    for _ in range(2):  # the same value notifies again
        other.execute("UPDATE users SET name = 'Bob'")
        for _ in writer.steps(heading):
            changes = other.execute("SELECT revision, value FROM raftable_changes(%s, 'changed/')", [since]).fetchall()
            name = ask("SELECT name FROM users")
            same([value for _, value in changes[:-1]], ["7"] if name == "Ann" else [])
            since = changes[-1][0]
        same(name, "Ann")


def cache_on_standby():
    heading = "Caches that read from standbys"
    standby = psycopg.connect(port=STANDBY, autocommit=True)
    reader = Client(port=STANDBY)
    reader.db.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
    for overtaken in False, True:
        other.execute("UPDATE users SET name = 'Bob'")
        steps = Client().steps(heading)
        if overtaken:  # the standby will know the transaction as running, and a later one as committed
            next(steps)
        marker = f"replayed_{overtaken}"
        other.execute(f"CREATE TABLE {marker} ()")
        until(lambda: ask(f"SELECT count(*) FROM pg_class WHERE relname = lower('{marker}')", standby))
        standby.execute("SELECT pg_wal_replay_pause()")
        list(steps)
        row, reader.variables["xid"] = get("changed/users").split()
        same(row, "7")
        same(reader.run(heading, 1)[0], [(False,)])
        standby.execute("SELECT pg_wal_replay_resume()")
        until(lambda: reader.run(heading, 1)[0] == [(True,)])
        same(ask("SELECT name FROM users", reader.db), "Eve")
        reader.db.commit()


def counters():
    heading = "Counters and rate limits"
    with concurrent.futures.ThreadPoolExecutor() as pool:
        sums = pool.map(lambda client: [client.run(heading)[0][0][0] for _ in range(5)], [Client() for _ in range(4)])
        same(sorted(sum(sums, [])), list(range(1, 21)))
    same(expires("rate/ann"), True)
    client = Client()
    client.run(heading, 1)
    same(client.run(heading), [[(1,)]])
    same(client.run(heading, 2), [[(1,)]])
    client.db.commit()


def remaining_ttl():
    """The time counts from the first request of the window, and later requests do not restart it."""
    heading = "Remaining TTL"
    client = Client()
    expire("rate/ann")
    other.execute("SELECT raftable_add('rate/anna', 1, '1 min')")
    same(client.run(heading), [[]])

    before = ask("SELECT clock_timestamp()")
    client.run("Counters and rate limits")
    [[(remaining,)]] = client.run(heading)
    elapsed = ask("SELECT clock_timestamp()") - before
    assert 60 - elapsed.total_seconds() <= remaining <= 60, (remaining, elapsed)

    # In microseconds, because a restart of the window may change less than a second.
    in_microseconds = BLOCKS[heading, 0][0].replace("epoch", "microseconds")
    at_fixed_time = in_microseconds.replace("statement_timestamp()", f"timestamptz '{before}'")
    first = ask(at_fixed_time)
    same(client.run("Counters and rate limits"), [[(2,)]])
    same(ask(at_fixed_time), first)


def late_refund():
    """The counter expires before the refund, which must not reach the counter of the next window."""
    heading = "Counters and rate limits"
    late = Client()
    steps = late.steps(heading, 3)
    next(steps), next(steps)
    expire(late.variables["charged"])
    BLOCKS[heading, 3][0] = BLOCKS[heading, 3][0].replace("statement_timestamp()", "statement_timestamp() + '1 min'")
    following = Client().steps(heading, 3)
    next(following)
    same(next(steps), [(-1,)])
    same(list(following), [[(1,)], [(0,)]])


def workers():
    heading = "List of live workers"
    worker = Client()
    same(worker.run(heading)[-1], [("worker/7", "busy")])
    same(Client().run(heading, 1), [[(True,)]])
    same(ask("SELECT token FROM raftable_changes(prefix => 'worker/') WHERE value = 'draining'"), worker.variables["token"])
    expire("worker/7")
    same(Client().run(heading, 1), [[(False,)]])
    same(get("worker/7"), None)
    other.execute("SELECT raftable('worker/7', 'busy')")  # the mistake that the page warns of
    fails("42809", lambda: worker.run(heading))


def compare_and_swap():
    heading = "Compare-and-swap"
    late = Client().steps(heading)
    next(late), next(late)
    same(Client().run(heading)[-1], [(True,)])
    same(next(late), [(False,)])
    holder = Client().steps(heading, 1)
    next(holder)
    rival = Client()
    fails("55P03", lambda: rival.db.execute("SELECT raftable_lock('shards', 0)"))
    rival.db.rollback()
    same(list(holder)[0], [("a=1 b=2",)])
    same(rival.run(heading, 1)[1], [("a=1 b=2 c=3",)])


other.execute("""CREATE TABLE accounts (id int, balance int); INSERT INTO accounts VALUES (7, 100);
    CREATE TABLE users (id int, name text); INSERT INTO users VALUES (7, 'Bob');
    CREATE TABLE schema_version (version int); INSERT INTO schema_version VALUES (41)""")
exclusive("Leader election")
exclusive("Semaphore")
for check in fencing, daily_job, migration, flags, related_keys, cache, cache_on_standby, counters, workers, compare_and_swap:
    check()
for check in sessions, login_codes, single_use_tokens, webhooks, delete_by_prefix, running_job, late_refund, remaining_ttl:
    check()
assert not unused, f"blocks without a check: {unused}"
