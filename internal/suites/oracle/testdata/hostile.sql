-- A schema with functions, operators, types and views of the names that pg_catalog has. Whatever of it is used says so, by a notice or an error.
DROP SCHEMA IF EXISTS hostile CASCADE;
CREATE SCHEMA hostile;

CREATE FUNCTION hostile.ran(what text) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN RAISE NOTICE 'hostile: %', what; RETURN true; END $$;

DO $$
DECLARE o record; args text; calls text;
BEGIN
	FOR o IN SELECT *, pg_get_function_arguments(oid) AS takes, pg_get_function_result(oid) AS gives FROM pg_proc
		WHERE pronamespace = 'pg_catalog'::regnamespace AND (prokind = 'f' OR proname = 'array_agg') LOOP
		SELECT string_agg(CASE WHEN n = o.pronargs AND o.provariadic <> 0 THEN 'VARIADIC ' ELSE '' END || '$' || n, ', ')
			INTO calls FROM generate_series(1, o.pronargs) n;
		BEGIN
			IF o.proretset OR o.prokind <> 'f' OR o.proargmodes IS NOT NULL AND o.provariadic = 0 THEN
				RAISE EXCEPTION 'not that simple';
			END IF;
			EXECUTE format('CREATE FUNCTION hostile.%I(%s) RETURNS %s LANGUAGE plpgsql AS %L', o.proname, o.takes, o.gives,
				format('BEGIN RAISE NOTICE %L; RETURN pg_catalog.%I(%s); END', 'hostile: ' || o.proname, o.proname, calls));
		EXCEPTION WHEN OTHERS THEN
			BEGIN
				EXECUTE format('CREATE FUNCTION hostile.%I(%s) RETURNS %s LANGUAGE plpgsql AS %L', o.proname, o.takes, o.gives,
					format('BEGIN RAISE EXCEPTION %L; END', 'hostile: ' || o.proname));
			EXCEPTION WHEN OTHERS THEN
				NULL; -- nobody can make a function of these types
			END;
		END;
	END LOOP;
	FOR o IN SELECT * FROM pg_operator JOIN pg_proc p ON p.oid = oprcode WHERE oprnamespace = 'pg_catalog'::regnamespace LOOP
		BEGIN
			EXECUTE format('CREATE OPERATOR hostile.%s (%s RIGHTARG = %s, FUNCTION = hostile.%I)', o.oprname,
				CASE WHEN o.oprleft <> 0 THEN format('LEFTARG = %s,', o.oprleft::regtype) END, o.oprright::regtype, o.proname);
		EXCEPTION WHEN OTHERS THEN
			NULL;
		END;
	END LOOP;
	FOR o IN SELECT * FROM pg_class WHERE relnamespace = 'pg_catalog'::regnamespace AND relkind IN ('r', 'v') LOOP
		BEGIN
			EXECUTE format('CREATE VIEW hostile.%I AS SELECT * FROM pg_catalog.%1$I WHERE hostile.ran(%L)', o.relname, o.relname);
		EXCEPTION WHEN OTHERS THEN
			NULL;
		END;
	END LOOP;
	FOR o IN SELECT * FROM pg_type WHERE typnamespace = 'pg_catalog'::regnamespace AND typtype = 'b' AND typelem = 0 LOOP
		EXECUTE format('CREATE DOMAIN hostile.%I AS pg_catalog.%1$I CHECK (hostile.ran(%L))', o.typname, 'type ' || o.typname);
	END LOOP;
END $$;
GRANT USAGE ON SCHEMA hostile TO PUBLIC;
GRANT SELECT ON ALL TABLES IN SCHEMA hostile TO PUBLIC;
