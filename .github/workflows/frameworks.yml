# The integrations use private parts of their frameworks, and CI pins one version of each. This tests
# the newest releases, even if an extra excludes them, and the oldest LangGraph that its extra accepts.
name: Framework versions

on:
  schedule:
    - cron: "17 5 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  newest:
    name: python (newest)
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: mamba-org/setup-micromamba@v2
      # Ubuntu's chromium package is a snap, so use the browser that the runner already has.
      - run: sudo env "PATH=$PATH" "CHROMIUM=$(command -v google-chrome)" .ci/run --full newest

  oldest:
    name: python (oldest)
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
          "$python" -m pip install --no-deps langgraph==1.2.0 langgraph-checkpoint==4.1.1
      # The other files use features of later releases.
      - run: scripts/conformance --ci -m "not slow" langgraph_runtime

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
