# The integration uses private parts of LangGraph, and CI pins one version. This tests the oldest
# that the `langgraph` extra accepts, and the newest release, even if the extra excludes it.
name: LangGraph versions

on:
  schedule:
    - cron: "17 5 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  python:
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: oldest
            packages: --no-deps langgraph==1.2.0 langgraph-checkpoint==4.1.1
            # The other files use features of later releases.
            tests: langgraph_runtime
          - name: newest
            packages: --upgrade langgraph langgraph-checkpoint langgraph-prebuilt langchain-core langmem
            tests: langgraph_runtime langgraph.py forget_fence provenance outside_reads
    name: python (${{ matrix.name }})
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: |
          python=$(scripts/conformance --python | tail -n 1)
          "$python" -m pip install ${{ matrix.packages }}
      - run: scripts/conformance --ci -m "not slow" ${{ matrix.tests }}

  # CI already pins the oldest LangGraph.js that the package accepts.
  typescript:
    name: typescript (newest)
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    defaults:
      run:
        working-directory: sdk/typescript
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: actions/setup-node@v6
        with:
          node-version: 22
      - run: echo "STATEHOUSE_PYTHON=$(../../scripts/conformance --python | tail -n 1)" >> "$GITHUB_ENV"
      - run: npm ci
      - run: >-
          npm install --no-save --legacy-peer-deps @langchain/core@latest
          @langchain/langgraph@latest @langchain/langgraph-checkpoint@latest
      - run: npx vitest run test/langgraph/fence.test.ts test/langgraph/provenance.test.ts
