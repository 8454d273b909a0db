-- The functions inside of PostgreSQL.
CREATE EXTENSION raftable;
\df raftable*
SELECT raftable('a', 'one'), raftable('b', 'zwei'), raftable('nothing', NULL);
SELECT raftable('a'), raftable('nothing') IS NULL AS nothing, raftable(NULL) IS NULL AS null;
SELECT * FROM raftable();
SELECT raftable(key => 'b', timeout_ms => 5000), raftable('c', 'drei', 5000);
BEGIN;
SELECT raftable('kept', 'by all');
ROLLBACK;
SELECT raftable('kept');

-- What needs functions: views, defaults, triggers, policies, functions, conditions.
CREATE VIEW flags AS SELECT key, value FROM raftable() WHERE key < 'c';
SELECT * FROM flags;
CREATE TABLE things (id int PRIMARY KEY, label text DEFAULT raftable('a'));
INSERT INTO things VALUES (1), (2) RETURNING *;
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM raftable('last', NEW.id::text); RETURN NEW; END $$;
CREATE TRIGGER note AFTER INSERT ON things FOR EACH ROW EXECUTE FUNCTION note();
INSERT INTO things SELECT generate_series(3, 7);
SELECT raftable('last');
CREATE ROLE reader;
GRANT SELECT ON things TO reader;
ALTER TABLE things ENABLE ROW LEVEL SECURITY;
CREATE POLICY small ON things USING (id <= raftable('last')::int - 5);
SET ROLE reader;
SELECT id FROM things ORDER BY id;
RESET ROLE;
SELECT count(*) FROM things WHERE raftable('seen ' || id, label) IS NOT NULL AND id > 5;
DELETE FROM things WHERE id > 2;
SELECT count(*) FROM raftable() WHERE key LIKE 'seen %';
SELECT raftable(key, NULL) FROM raftable() WHERE key LIKE 'seen %';
CREATE TABLE generated (id int, label text GENERATED ALWAYS AS (raftable('a')) STORED);

-- All reads of a statement see one revision, but for its own sets. What PL/pgSQL evaluates sees the newest.
SELECT raftable('n', '0');
CREATE FUNCTION elsewhere(value text) RETURNS text LANGUAGE plpgsql AS $$ BEGIN PERFORM raftable('n', value); RETURN raftable('n'); END $$;
SELECT raftable('n') AS before, elsewhere('1') AS inside, raftable('n') AS after, (SELECT value FROM raftable() WHERE key = 'n') AS list;
CREATE FUNCTION looked() RETURNS text STABLE LANGUAGE plpgsql AS $$ DECLARE value text; BEGIN SELECT raftable('n') INTO value; RETURN value; END $$;
SELECT raftable('n') AS before, elsewhere('1.5') AS inside, looked() AS stable;
SELECT raftable('n') AS before, raftable('n', '2') AS own, raftable('n') AS after;
DO $$
BEGIN
	FOR i IN 1..3 LOOP
		PERFORM raftable('n', i::text);
		ASSERT raftable('n') = i::text, 'a loop does not see what it has set';
	END LOOP;
END $$;

-- A cursor stays at its revision.
BEGIN;
DECLARE c CURSOR FOR SELECT i, raftable('n') FROM generate_series(1, 2) AS i;
FETCH c;
SELECT raftable('n', 'newer');
FETCH c;
COMMIT;

-- So does the choice of partitions, which comes first.
CREATE TABLE parted (k text) PARTITION BY LIST (k);
CREATE TABLE parted_a PARTITION OF parted FOR VALUES IN ('a');
CREATE TABLE parted_b PARTITION OF parted FOR VALUES IN ('b');
INSERT INTO parted VALUES ('a'), ('b');
SELECT raftable('which', 'a');
BEGIN;
DECLARE c CURSOR FOR SELECT * FROM parted WHERE k = raftable('which');
SELECT raftable('which', 'b');
FETCH ALL FROM c;
COMMIT;

-- Parallel workers never call them.
CREATE TABLE many AS SELECT i FROM generate_series(1, 10000) AS i;
SET min_parallel_table_scan_size = 0;
SET parallel_setup_cost = 0;
SET parallel_tuple_cost = 0;
EXPLAIN (COSTS off) SELECT count(*) FROM many WHERE i::text = raftable('n');
SELECT count(*) FROM many WHERE i % 2 = 0 AND raftable('a') = 'one';

-- Conditions, leases and changes. A lock in a function needs no transaction block.
SELECT raftable_cas('cas', NULL, 'a') AS made, raftable_cas('cas', NULL, 'b') AS again, raftable_cas('cas', 'a', 'ä') AS changed, raftable('cas');
SELECT raftable_lease('leader', 'me') AS token \gset
SELECT raftable_lease('leader', 'you') IS NULL AS taken, raftable_lease('leader', 'still me', '1 minute', :token) = :token AS renewed;
SELECT key, value, changed_at BETWEEN now() - interval '1 hour' AND now() + interval '1 hour' AS now, token = :token AS leased FROM raftable_changes(prefix => 'leader');
SELECT max(revision) AS seen FROM raftable_changes() \gset
SELECT raftable_lease('leader', NULL, token => :token) = :token AS given_back, raftable_cas('cas', 'ä', NULL) AS deleted;
SELECT revision - :seen AS behind, key, value, token FROM raftable_changes(:seen, '', 60000);
SELECT count(*) FROM raftable_changes((SELECT max(revision) FROM raftable_changes()), 'cas', 10);
DO $$ BEGIN ASSERT raftable_lock('name') = raftable_lock('name', 0); PERFORM raftable_lock('other', 0); END $$;
BEGIN;
SELECT raftable_lock('name', 60000) > 0 AS locked, raftable('in its name', 'set'), raftable('in its name');
PREPARE TRANSACTION 'held';

-- Errors.
\set VERBOSITY verbose
\set SHOW_CONTEXT never
SELECT raftable(repeat('x', 513), 'v');
SELECT raftable(NULL, 'v');
SELECT raftable('k', 'v', 0);
SELECT raftable('large', repeat('x', 1024 * 1024 + 1));
SELECT raftable_cas(NULL, 'a', 'b');
SELECT raftable_lease('a', 'me');
SELECT raftable_lease('b2', 'me', '1s');
SELECT raftable_lock('name');
SELECT raftable('a');

-- For other extensions in C.
CREATE FUNCTION other(text) RETURNS text LANGUAGE c AS 'other';
SELECT other('by C');
\set VERBOSITY default
SET raftable.segment = '/nowhere';
SELECT raftable('a');
RESET raftable.segment;
SELECT raftable('a');

-- Several keys at once, and counters.
SELECT raftable_cas_all('{"all/a": null}', '{"all/a": "it''s \\o/", "all/b": ""}') AS made, raftable_cas_all('{"all/a": null}', '{"all/b": null}', 60000) AS again;
SELECT raftable_add('all/n', -5), raftable_add('all/n', 2, timeout_ms => 60000), raftable_add('all/ttl', 1, '1 day 2.5s');
SELECT key, value, token IS NOT NULL AS expires FROM raftable_changes(prefix => 'all/') ORDER BY key;
SELECT raftable_cas_all('{}', '{"all/a": 1}');
SELECT raftable_cas_all('{}', NULL);
SELECT raftable_add('all/a', 1);
SELECT raftable_add('all/n', -9223372036854775807);
SELECT raftable_add('all/n', NULL);
SELECT raftable_cas_all('{"all/n": "-3"}', '{"all/a": null, "all/b": null, "all/n": null, "all/ttl": null}') AS deleted;
