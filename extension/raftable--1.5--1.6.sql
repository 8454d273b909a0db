\echo Use "ALTER EXTENSION raftable UPDATE" to load this file. \quit

CREATE FUNCTION raftable_expiring_on_commit(key varchar, value text, ttl interval, timeout_ms int DEFAULT NULL) RETURNS void
	AS 'MODULE_PATHNAME', 'raftable_sql_expiring_on_commit' LANGUAGE C VOLATILE PARALLEL UNSAFE;

-- Writes may have been restricted before this upgrade, so the new function gets the privileges of raftable_on_commit().
DO $$
DECLARE
	model oid := 'raftable_on_commit(varchar, text, int)'::regprocedure;
	added regprocedure := 'raftable_expiring_on_commit(varchar, text, interval, int)';
	command text;
BEGIN
	IF (SELECT proacl::text FROM pg_proc WHERE oid = added::oid) IS NOT DISTINCT FROM (SELECT proacl::text FROM pg_proc WHERE oid = model) THEN
		RETURN;
	END IF;
	FOR command IN SELECT pg_catalog.format(CASE WHEN p.oid = model THEN 'GRANT EXECUTE ON FUNCTION %s TO %s %s' ELSE 'REVOKE EXECUTE ON FUNCTION %s FROM %s' END,
			added, CASE WHEN a.grantee = 0::oid THEN 'PUBLIC' ELSE a.grantee::regrole::text END,
			CASE WHEN a.is_grantable THEN 'WITH GRANT OPTION' END)
		FROM pg_proc p, pg_catalog.aclexplode(coalesce(p.proacl, pg_catalog.acldefault('f', p.proowner))) a
		WHERE p.oid IN (model, added::oid) ORDER BY p.oid = model
	LOOP
		EXECUTE command;
	END LOOP;
	-- pg_dump omits privileges that the script of an extension has set, so a restore would lose the restriction.
	DELETE FROM pg_init_privs WHERE classoid = 'pg_proc'::regclass::oid AND objoid = added::oid;
	-- Since PostgreSQL 17, these privileges also have dependencies, which would prevent DROP ROLE.
	DELETE FROM pg_shdepend WHERE classid = 'pg_proc'::regclass::oid AND objid = added::oid AND deptype = 'i'
		AND dbid = (SELECT oid FROM pg_database WHERE datname = pg_catalog.current_database());
END $$;
