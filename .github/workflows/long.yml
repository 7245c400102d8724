# Runs the whole long tier on one commit, in parts of equal length by tests/long-minutes.json.
# This workflow is checked with actionlint. It has not run on GitHub yet.
name: Long tests

on:
  schedule:
    - cron: "41 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false, fetch-depth: 0} # the upgrade test checks out the last release
      - uses: actions/setup-python@v6
        with: {python-version: "3.15"}
      - uses: actions/setup-node@v6
        with: {node-version: "26"}
      - run: make test-long SHARD=${{ matrix.shard }}/${{ strategy.job-total }}
      - name: Show the minutes that have changed
        if: always()
        run: git diff --unified=0 tests/long-minutes.json
