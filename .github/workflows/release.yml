# See docs/dev/releasing.md.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

concurrency:
  group: release-${{ github.ref }}

jobs:
  test:
    uses: ./.github/workflows/nightly.yml

  build:
    needs: test
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7.0.0
        with:
          python-version: |
            3.15
            3.11
      - run: scripts/tasks/release
      - name: Check that the tag matches the version
        run: ls "dist/actorjobs-${GITHUB_REF_NAME#v}.tar.gz"
      - uses: actions/upload-artifact@v7.0.1
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  # This job can request an identity token, so it runs no code from the repository.
  publish:
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8.0.1
        with:
          name: dist
          path: dist/
      - name: Keep only the packages
        run: rm dist/SHA256SUMS dist/*.cdx.json
      - uses: pypa/gh-action-pypi-publish@v1.14.2
