# The servers for `scripts/test --servers`. For a deployment example, see deploy/compose.yaml.
#
# With Docker running, `scripts/test --servers` starts any of these that is not installed locally, and stops it afterwards.
# To manage them yourself:
#
#   docker compose up --detach --wait
#   export ACTORJOBS_TEST_POSTGRES_URL=postgresql://actorjobs:actorjobs@127.0.0.1:15432/actorjobs
#   export ACTORJOBS_TEST_MARIADB_URL=mysql://root:actorjobs@127.0.0.1:13306/actorjobs
#   export ACTORJOBS_TEST_RABBITMQ_URL=amqp://actorjobs:actorjobs@127.0.0.1:15673/
#
# The tests create databases, users and virtual hosts, so all three accounts are administrators.
name: actorjobs-test

x-healthcheck: &healthcheck
  interval: 2s
  timeout: 20s
  retries: 90

services:
  postgres:
    image: postgres:17
    command: [-c, max_connections=200]
    environment:
      POSTGRES_USER: actorjobs
      POSTGRES_PASSWORD: ${ACTORJOBS_TEST_PASSWORD:-actorjobs}
      POSTGRES_INITDB_ARGS: --encoding=UTF8 --locale=C
    ports: ["127.0.0.1:${ACTORJOBS_TEST_POSTGRES_PORT:-15432}:5432"]
    healthcheck:
      <<: *healthcheck
      # Use TCP, because the temporary server that initializes the database listens only on a socket.
      test: [CMD, pg_isready, --host=127.0.0.1, --username=actorjobs]

  mariadb:
    image: mariadb:11
    command: [--max-connections=200, --character-set-server=utf8mb4]
    environment:
      MARIADB_ROOT_PASSWORD: ${ACTORJOBS_TEST_PASSWORD:-actorjobs}
      MARIADB_DATABASE: actorjobs
    ports: ["127.0.0.1:${ACTORJOBS_TEST_MARIADB_PORT:-13306}:3306"]
    healthcheck:
      <<: *healthcheck
      test: [CMD, healthcheck.sh, --connect, --innodb_initialized]

  rabbitmq:
    image: rabbitmq:4
    # As root, an early health check would create an Erlang cookie that the server cannot read.
    user: rabbitmq
    environment:
      RABBITMQ_DEFAULT_USER: actorjobs
      RABBITMQ_DEFAULT_PASS: ${ACTORJOBS_TEST_PASSWORD:-actorjobs}
    ports: ["127.0.0.1:${ACTORJOBS_TEST_RABBITMQ_PORT:-15673}:5672"]
    healthcheck:
      <<: *healthcheck
      test: [CMD, rabbitmq-diagnostics, --quiet, check_port_listener, "5672"]
