# shop/compose.yaml
x-shop: &shop
  build:
    context: ..
    dockerfile: deploy/Dockerfile
    args:
      EXTRAS: postgres,otel,fastapi,dashboard,uvloop,demo
  volumes: ["${PWD}:/app:ro"]
  environment:
    BANK_URL: http://sandbox:9000
    MAIL_HOST: sandbox

services:
  migrate:
    <<: *shop
    entrypoint: [sh, -c]
    command: ["actorjobs db upgrade && python -m shop.tables"]

  worker:
    <<: *shop
    command: [worker, "shop.jobs:runtime", --health-port, "8081", --metrics-port, "9464"]

  web:
    <<: *shop
    command: ["shop.web:app", --host, 0.0.0.0, --port, "8000", --timeout-graceful-shutdown, "10"]

  sandbox:
    <<: *shop
    entrypoint: [uvicorn]
    command: ["shop.sandbox:app", --host, 0.0.0.0, --port, "9000"]
    healthcheck:
      disable: true
