-- Print the grants for an application user on MariaDB or MySQL. The user can read and write all actorjobs tables,
-- except that the audit log is append-only. Run this as an administrator after each `actorjobs db upgrade`:
--
--   mysql -N DATABASE < deploy/mysql-grants.sql | mysql DATABASE
--
-- Replace jobs_worker with your user. The user must have no database-wide or global privileges, because those cannot be
-- revoked for a single table.
SELECT CONCAT(
  'GRANT ', IF(table_name = 'actorjobs_audit_log', 'SELECT, INSERT', 'SELECT, INSERT, UPDATE, DELETE'),
  ' ON ', table_name, ' TO jobs_worker;'
)
FROM information_schema.tables
WHERE table_schema = DATABASE() AND LEFT(table_name, 10) = 'actorjobs_';
