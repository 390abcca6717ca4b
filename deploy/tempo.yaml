# A single Tempo process that keeps traces on local disk for two days.
server:
  http_listen_port: 3200

distributor:
  receivers:
    otlp:
      protocols:
        grpc:
          endpoint: 0.0.0.0:4317

# This is the only place for the retention that both Tempo 2 and Tempo 3 accept.
overrides:
  defaults:
    compaction:
      block_retention: 48h

storage:
  trace:
    backend: local
    local:
      path: /var/tempo/blocks
    wal:
      path: /var/tempo/wal
