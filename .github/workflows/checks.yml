name: Checks

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: checks-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  python:
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7.0.0
        with:
          python-version: ${{ matrix.python }}
      - run: scripts/tasks/fresh ${{ matrix.python }}

  sqlite:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7.0.0
        id: python
        with:
          python-version: "3.11"
      - run: scripts/test --slow
        env:
          PYTHON: ${{ steps.python.outputs.python-path }}

  # Servers that the runner does not have come from compose.yaml.
  servers:
    runs-on: ubuntu-latest
    timeout-minutes: 85
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7.0.0
        with:
          python-version: "3.14"
      - run: .ci/run

  # The tests of `scripts/test --windows`. The runner's image includes PostgreSQL.
  windows:
    runs-on: windows-latest
    timeout-minutes: 45
    env:
      ACTORJOBS_TEST_POSTGRES_URL: postgresql://postgres:root@127.0.0.1/postgres
      ACTORJOBS_TEST_RABBITMQ_URL: amqp://guest:guest@127.0.0.1/
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7.0.0
        with:
          python-version: "3.11"
      - run: Get-Service postgresql* | Set-Service -StartupType Manual -PassThru | Start-Service
      - run: choco install rabbitmq --yes --no-progress
      - run: python -m pip install "uv>=0.13,<1"
      - run: python -m uv sync --locked --no-default-groups --group windows
      - run: .venv/Scripts/python -m pytest "@tests/system/portability/selection.txt"
