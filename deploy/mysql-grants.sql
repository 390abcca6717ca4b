-- Prints the grants for an application's user on MariaDB and MySQL: every row of every table of the store, but the
-- audit trail is append-only. Run it after each `actorjobs db upgrade`, as an administrator:
--
--   mysql -N DATABASE < deploy/mysql-grants.sql | mysql DATABASE
--
-- Put your user in the place of jobs_worker. It must have no grant on the whole database or server: these servers
-- cannot take such a right back for one table.
SELECT CONCAT(
  'GRANT ', IF(table_name = 'actorjobs_audit_log', 'SELECT, INSERT', 'SELECT, INSERT, UPDATE, DELETE'),
  ' ON ', table_name, ' TO jobs_worker;'
)
FROM information_schema.tables
WHERE table_schema = DATABASE() AND LEFT(table_name, 10) = 'actorjobs_';
