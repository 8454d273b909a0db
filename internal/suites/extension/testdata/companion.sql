-- The functions by way of dblink, for those who cannot install an extension.
SELECT raftable('a', 'one'), raftable('b', 'it''s \o/', 5000);
SELECT raftable('a'), raftable('b', timeout_ms => 5000), raftable('nothing') IS NULL AS nothing;
SELECT * FROM raftable();
CREATE TABLE things (id int, label text DEFAULT raftable('a'));
INSERT INTO things VALUES (1) RETURNING *;
DO $$ BEGIN PERFORM raftable('a', NULL); END $$;
SELECT count(*) FROM raftable();
SELECT raftable_cas('cas', NULL, 'it''s \o/') AS made, raftable_cas('cas', NULL, 'b') AS again;
SELECT raftable_lease('leader', 'me') AS token \gset
SET intervalstyle = 'sql_standard';
SELECT raftable_lease('leader', 'you') IS NULL AS taken, raftable_lease('leader', 'me', '1 day 2.5s', :token) = :token AS renewed;
SELECT key, value, changed_at > now() - interval '1 hour' AS now, token = :token AS leased FROM raftable_changes(prefix => 'leader');
SELECT max(revision) AS seen FROM raftable_changes() \gset
SELECT raftable_lease('leader', NULL, token => :token) = :token AS given_back, raftable_cas('cas', 'it''s \o/', NULL) AS deleted;
SELECT revision - :seen AS behind, key, value, token FROM raftable_changes(:seen, '', 60000);
\set VERBOSITY verbose
\set SHOW_CONTEXT never
SELECT raftable(repeat('x', 513), 'v');
SELECT raftable('b');

-- Nobody else can use the connection, put another one in its place, or have the functions call his own.
CREATE FUNCTION format(text, varchar) RETURNS text LANGUAGE plpgsql AS $$ BEGIN RAISE 'called as %', current_user; END $$;
CREATE ROLE other ROLE admin;
SET ROLE other;
SELECT raftable('b');
SELECT * FROM raftable_companion.ask('SELECT 1, 2') AS t(a text, b text);
SELECT raftable_companion.dblink_connect('raftproxy', 'dbname=postgres');
SELECT raftable_companion.dblink('raftproxy', 'SELECT 1');
RESET ROLE;

-- A connection that has ended is replaced before anything goes over it.
SELECT raftable_companion.dblink_exec('raftproxy', 'SET idle_in_transaction_session_timeout = 50; BEGIN');
DO $$ BEGIN FOR i IN 1..1000 LOOP
	EXIT WHEN NOT EXISTS (SELECT FROM pg_stat_activity WHERE usename = 'raftable_companion');
	PERFORM pg_sleep(0.05), pg_stat_clear_snapshot();
END LOOP; END $$;
SELECT pg_sleep(0.5);
SELECT raftable('b');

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

-- A node that lacks a function forwards it to PostgreSQL, like this call in a block. It must not call the node again.
SELECT raftable_companion.dblink_exec('raftproxy', 'DO $$ BEGIN PERFORM raftable_add(''all/n'', 1); END $$');
