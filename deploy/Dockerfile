# A worker image. For SQLite in the /data volume, set ACTORJOBS_STORE_URL=sqlite:////data/actorjobs.db.
#   docker build -t actorjobs -f deploy/Dockerfile .
# To install other extras: --build-arg EXTRAS=mysql,uvloop
ARG PYTHON=3.13
FROM python:${PYTHON}-slim AS build
ARG EXTRAS=postgres,otel,uvloop
WORKDIR /src
COPY pyproject.toml README.md LICENSE NOTICE ./
COPY actorjobs actorjobs
COPY examples/signups.jsonl examples/signups.jsonl
RUN python -m venv /opt/actorjobs \
    && /opt/actorjobs/bin/pip install --no-cache-dir ".[${EXTRAS}]"

FROM python:${PYTHON}-slim
RUN useradd --system --uid 10001 --home-dir /data --shell /usr/sbin/nologin actorjobs \
    && install -d -o actorjobs -g actorjobs /data
COPY --from=build /opt/actorjobs /opt/actorjobs
ENV PATH=/opt/actorjobs/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    PYTHONPATH=/app
# Root owns /app, so a worker without a store URL fails instead of creating a SQLite file outside the volume.
WORKDIR /app
USER 10001
VOLUME /data

# /live checks only the event loop, so that a database outage does not restart workers.
HEALTHCHECK --interval=10s --timeout=3s --start-period=30s --retries=3 \
    CMD ["python", "-c", "import http.client, sys; c = http.client.HTTPConnection('127.0.0.1', 8081, timeout=2); c.request('GET', '/live'); sys.exit(c.getresponse().status != 200)"]

# The worker runs as PID 1 and handles SIGTERM itself, so it needs no shell or init process.
STOPSIGNAL SIGTERM
ENTRYPOINT ["actorjobs"]
CMD ["worker", "--health-port", "8081"]
