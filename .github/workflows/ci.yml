# Every check on Linux is a stage of .ci/run, so that it can be repeated on any machine. Together they are `.ci/run all`.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    name: ${{ matrix.stage }}
    runs-on: ubuntu-latest
    timeout-minutes: 45
    container:
      # .ci/run installs Debian's packages as root, and Debian 12 has the oldest supported PostgreSQL.
      image: python:3.15-bookworm
      # Tests leave orphans that must be reaped, and create PID and network namespaces. PostgreSQL and Chromium need shared memory.
      options: --init --privileged --shm-size 2g
    strategy:
      fail-fast: false
      matrix:
        stage: [lint, docs, demo, test, postgres15, chaos, network, system, outages, extended, postgres19, prerelease]
        exclude:
          # Another project's pre-release must not block a change, so only weekly and manual runs include them.
          - stage: ${{ (github.event_name == 'push' || github.event_name == 'pull_request') && 'prerelease' || '' }}
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # The upgrade tests read the releases from the history.
          persist-credentials: false
      - name: Let Git read a checkout that another user owns
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - run: .ci/run ${{ matrix.stage }}

  # These two jobs have never run, so they must not block a pull request yet. Remove continue-on-error once they pass.
  macos:
    continue-on-error: true
    runs-on: macos-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: make demo
      - run: make test

  native-windows:
    continue-on-error: true
    runs-on: windows-latest
    timeout-minutes: 20
    env: # The PostgreSQL server of the runner's image
      PGHOST: 127.0.0.1
      PGUSER: postgres
      PGPASSWORD: root
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: Get-Service postgresql* | Set-Service -StartupType Manual -PassThru | Start-Service
      - run: python -m venv .venv
      - run: .venv/Scripts/python -m pip install ".[celery]" "psycopg[binary]" pytest
      - run: .venv/Scripts/python -P -m pytest -ra tests/windows
