-- Least-privilege roles for the store on PostgreSQL. Run this before the first `actorjobs db upgrade` and after every
-- upgrade, as a superuser or as an administrator that has CREATEROLE and owns the database. It is idempotent.
--
--   psql -v ON_ERROR_STOP=1 -d DATABASE -f postgres-roles.sql
--
-- Then set each role's password with \password.
--
--   jobs_owner    owns the tables; use it only for `actorjobs db upgrade` and `actorjobs audit purge`
--   jobs_worker   workers and CLI operators: can read and write all tables, but only append to the audit log
--   jobs_client   web processes: can dispatch, read, cancel, retry, replay and delete runs, send messages, and
--                 manage schedules; cannot register as a worker, pause queues or change limits
--   jobs_reader   dashboards: can read, and sign users in
--
-- The audit log, actorjobs_audit_log, is append-only for every role except jobs_owner and its members.
DO $$
DECLARE
  role text;
BEGIN
  FOREACH role IN ARRAY ARRAY['jobs_owner', 'jobs_worker', 'jobs_client', 'jobs_reader'] LOOP
    IF NOT EXISTS (SELECT FROM pg_roles WHERE rolname = role) THEN
      EXECUTE format('CREATE ROLE %I LOGIN', role);
    END IF;
    EXECUTE format('GRANT CONNECT ON DATABASE %I TO %I', current_database(), role);
  END LOOP;
  -- Only a superuser or a member of jobs_owner can set its default privileges and grant access to its tables.
  IF NOT pg_has_role('jobs_owner', 'USAGE') THEN
    GRANT jobs_owner TO CURRENT_USER;
  END IF;
END $$;

REVOKE CREATE ON SCHEMA public FROM PUBLIC;
GRANT USAGE ON SCHEMA public TO jobs_worker, jobs_client, jobs_reader;
GRANT USAGE, CREATE ON SCHEMA public TO jobs_owner;

-- Cover tables that a later upgrade creates, so that workers keep running until this file is run again.
ALTER DEFAULT PRIVILEGES FOR ROLE jobs_owner IN SCHEMA public
  GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO jobs_worker;
ALTER DEFAULT PRIVILEGES FOR ROLE jobs_owner IN SCHEMA public
  GRANT USAGE ON SEQUENCES TO jobs_worker, jobs_client;
ALTER DEFAULT PRIVILEGES FOR ROLE jobs_owner IN SCHEMA public
  GRANT SELECT ON TABLES TO jobs_client, jobs_reader;

-- Grant access only to the actorjobs tables. With `tx=`, the application's tables are in the same database.
DO $$
DECLARE
  object_name text;
BEGIN
  FOR object_name IN SELECT tablename FROM pg_tables WHERE schemaname = 'public' AND tablename LIKE 'actorjobs\_%' LOOP
    EXECUTE format('ALTER TABLE public.%I OWNER TO jobs_owner', object_name);
    EXECUTE format('GRANT SELECT, INSERT, UPDATE, DELETE ON public.%I TO jobs_worker', object_name);
    EXECUTE format('GRANT SELECT ON public.%I TO jobs_client, jobs_reader', object_name);
  END LOOP;
  FOR object_name IN SELECT sequencename FROM pg_sequences WHERE schemaname = 'public' AND sequencename LIKE 'actorjobs\_%' LOOP
    EXECUTE format('GRANT USAGE ON SEQUENCE public.%I TO jobs_worker, jobs_client', object_name);
  END LOOP;
  IF to_regclass('public.actorjobs_runs') IS NOT NULL THEN
    GRANT INSERT, UPDATE, DELETE ON public.actorjobs_runs, public.actorjobs_steps, public.actorjobs_dependencies TO jobs_client;
    GRANT INSERT, UPDATE, DELETE ON public.actorjobs_batches, public.actorjobs_messages, public.actorjobs_waits TO jobs_client;
    GRANT INSERT, DELETE ON public.actorjobs_events, public.actorjobs_streams, public.actorjobs_aliases TO jobs_client;
    GRANT UPDATE (error, log, trace_id), DELETE ON public.actorjobs_attempts TO jobs_client;
    GRANT INSERT ON public.actorjobs_queues TO jobs_client;
    GRANT INSERT, UPDATE ON public.actorjobs_operations TO jobs_client;
    GRANT INSERT, DELETE ON public.actorjobs_sessions TO jobs_client, jobs_reader;
    GRANT INSERT ON public.actorjobs_audit_log TO jobs_client, jobs_reader;
    GRANT USAGE ON SEQUENCE public.actorjobs_audit_log_id_seq TO jobs_reader;
    REVOKE UPDATE, DELETE, TRUNCATE ON public.actorjobs_audit_log FROM jobs_worker, jobs_client, jobs_reader;
    GRANT INSERT, UPDATE, DELETE ON public.actorjobs_schedules TO jobs_client;
  END IF;
  IF to_regclass('public.actorjobs_encryption') IS NOT NULL THEN
    GRANT INSERT ON public.actorjobs_encryption TO jobs_client;
  END IF;
  IF to_regclass('public.actorjobs_submissions') IS NOT NULL THEN
    GRANT INSERT, UPDATE, DELETE ON public.actorjobs_previews, public.actorjobs_submissions TO jobs_client, jobs_reader;
  END IF;
END $$;
