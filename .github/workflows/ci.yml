name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # The command that contributors run, without root or system packages.
  test:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, macos-15]
        python: ["3.11", "3.14"]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: scripts/test
      - run: scripts/test -n auto tests/unit tests/integration/{client/test_sdk,client/test_async_sdk,cli/test_cli}.py
      - run: scripts/check

  # Only the client runs on Windows, so its tests use a fake cluster.
  windows:
    runs-on: windows-2025
    timeout-minutes: 20
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: pip install --requirement requirements-dev.lock ./sdk
      - run: statehousectl --help && statehousectl console --help
      - run: >-
          python -m pytest tests/unit/sdk/client/test_client.py tests/unit/sdk/client/test_async_client.py
          tests/unit/sdk/client/test_shared_loop.py tests/unit/console/test_formatting.py

  typescript:
    strategy:
      fail-fast: false
      matrix:
        node: [20, 24]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: actions/setup-node@v6
        with:
          node-version: ${{ matrix.node }}
      - run: scripts/environment.py --dev
      - run: scripts/tools/check_typescript

  # The full set of .ci/run; the matrices above replace its parts typescript and versions.
  # The chaos and deployment tests need root for their namespaces.
  ci:
    name: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        part: [tests serial embedded, slow, frameworks console, checks wheels meter, newest, deploy]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The upgrade tests run the last release's commit.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: mamba-org/setup-micromamba@v2
      # Ubuntu's chromium package is a snap, so use the browser that the runner already has.
      - run: >-
          sudo env "PATH=$PATH" "CHROMIUM=$(command -v google-chrome)"
          .ci/run --full ${{ matrix.part }}
      - if: failure() && matrix.part == 'deploy'
        uses: actions/upload-artifact@v4
        with:
          name: deploy-logs
          path: build/deploy/logs
