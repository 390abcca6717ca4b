# A trial stack on one machine: an example web app and its worker, with RabbitMQ and PostgreSQL.
#   docker compose -f deploy/compose.yaml up --build
# To add Tempo for traces, Prometheus for metrics, Grafana (http://localhost:3000), and the web dashboard:
#   OTEL_EXPORTER_OTLP_ENDPOINT=http://collector:4318 docker compose -f deploy/compose.yaml --profile observability up --build
name: actorjobs

x-application: &application
  build:
    context: ..
    dockerfile: deploy/Dockerfile
    args:
      EXTRAS: postgres,otel,fastapi,dashboard,uvloop
  environment: &environment
    ACTORJOBS_STORE_URL: postgresql://actorjobs:${POSTGRES_PASSWORD:-only-for-trying}@postgres/actorjobs
    ACTORJOBS_BROKER_URL: amqp://actorjobs:${RABBITMQ_PASSWORD:-only-for-trying}@rabbitmq/actorjobs
    # If the endpoint is empty, nothing is exported. Prometheus scrapes the workers' metrics.
    OTEL_EXPORTER_OTLP_ENDPOINT: ${OTEL_EXPORTER_OTLP_ENDPOINT:-}
    OTEL_EXPORTER_OTLP_PROTOCOL: http/protobuf
    OTEL_METRICS_EXPORTER: none
    # The default of one OTLP export per minute is too sparse for the dashboards' rate queries.
    OTEL_METRIC_EXPORT_INTERVAL: "15000"
  volumes:
    - ../examples:/app:ro
    # Unlike a tmpfs, a volume keeps the lock file with which a restarted worker proves that its predecessor died.
    - /tmp
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped

services:
  migrate:
    <<: *application
    command: [db, upgrade]
    restart: "no"
    healthcheck:
      disable: true
    depends_on:
      postgres:
        condition: service_healthy

  worker:
    <<: *application
    command: [worker, "web_fastapi:runtime", --health-port, "8081", --metrics-port, "9464"]
    environment:
      <<: *environment
      OTEL_SERVICE_NAME: orders-worker
    # The 25 s grace period, plus 5 s for cleanup and a 15 s margin.
    stop_grace_period: 45s
    depends_on: &on-servers
      migrate:
        condition: service_completed_successfully
      rabbitmq:
        condition: service_healthy

  web:
    <<: *application
    entrypoint: [uvicorn]
    command: ["web_fastapi:app", --host, 0.0.0.0, --port, "8000", --timeout-graceful-shutdown, "10"]
    environment:
      <<: *environment
      OTEL_SERVICE_NAME: orders-web
      # The web process has no metrics port, so it pushes its metrics to the collector.
      OTEL_METRICS_EXPORTER: ${OTEL_EXPORTER_OTLP_ENDPOINT:+otlp}
    ports: ["127.0.0.1:8000:8000"]
    stop_grace_period: 20s
    healthcheck:
      test:
        - CMD
        - python
        - -c
        - "import urllib.request; urllib.request.urlopen('http://127.0.0.1:8000/openapi.json', timeout=2)"
      interval: 5s
      timeout: 3s
      start_period: 30s
    depends_on: *on-servers

  dashboard:
    <<: *application
    profiles: [observability]
    command:
      - dashboard
      - --host=0.0.0.0
      - --tokens=/etc/dashboard-tokens.toml
      - --trace-url=http://localhost:3000/d/actorjobs-trace?var-trace={trace_id}
    volumes: ["./dashboard-tokens.toml:/etc/dashboard-tokens.toml:ro", /tmp]
    ports: ["127.0.0.1:8090:8090"]
    healthcheck:
      disable: true
    depends_on: *on-servers

  postgres:
    image: postgres:17-alpine
    environment:
      POSTGRES_USER: actorjobs
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:-only-for-trying}
      POSTGRES_DB: actorjobs
    volumes: ["postgres:/var/lib/postgresql/data"]
    healthcheck:
      # Use TCP, because the temporary server that initializes the database listens only on a socket.
      test: [CMD-SHELL, pg_isready -h 127.0.0.1 -U actorjobs -d actorjobs]
      interval: 5s
      start_period: 60s
    stop_grace_period: 60s
    restart: unless-stopped

  rabbitmq:
    # This image enables the rabbitmq_prometheus plugin, which serves metrics on port 15692.
    image: rabbitmq:4-management-alpine
    # RabbitMQ stores its data under the node name, which comes from the host name.
    hostname: rabbitmq
    # As root, an early health check would create an Erlang cookie that the server cannot read.
    user: rabbitmq
    environment:
      RABBITMQ_DEFAULT_USER: actorjobs
      RABBITMQ_DEFAULT_PASS: ${RABBITMQ_PASSWORD:-only-for-trying}
      # The same virtual host as in rabbitmq-definitions.json. The user has every permission, so processes can declare
      # their own queues.
      RABBITMQ_DEFAULT_VHOST: actorjobs
    volumes: ["rabbitmq:/var/lib/rabbitmq"]
    ports: ["127.0.0.1:15672:15672"]
    healthcheck:
      test: [CMD, rabbitmq-diagnostics, -q, check_port_connectivity]
      interval: 5s
      timeout: 10s
      start_period: 60s
    stop_grace_period: 60s
    restart: unless-stopped

  collector:
    image: otel/opentelemetry-collector:0.147.0
    profiles: [observability]
    command: [--config=/etc/otelcol/config.yaml]
    volumes: ["./otel-collector.yaml:/etc/otelcol/config.yaml:ro"]
    depends_on: [tempo, prometheus]
    restart: unless-stopped

  tempo:
    image: grafana/tempo:2.7.1
    profiles: [observability]
    command: [-config.file=/etc/tempo.yaml]
    volumes: ["./tempo.yaml:/etc/tempo.yaml:ro", "tempo:/var/tempo"]
    restart: unless-stopped

  prometheus:
    image: prom/prometheus:v3.1.0
    profiles: [observability]
    volumes: ["./prometheus:/etc/prometheus:ro", "prometheus:/prometheus"]
    command:
      - --config.file=/etc/prometheus/prometheus.yaml
      - --storage.tsdb.path=/prometheus
      - --web.enable-otlp-receiver
    ports: ["127.0.0.1:9090:9090"]
    restart: unless-stopped

  grafana:
    image: grafana/grafana:11.5.1
    profiles: [observability]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/dashboards:/var/lib/grafana/dashboards:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:3000:3000"]
    depends_on: [prometheus, tempo]
    restart: unless-stopped

volumes:
  postgres:
  rabbitmq:
  tempo:
  prometheus:
  grafana:
