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
      - run: make test-long SHARD=${{ matrix.shard }}/${{ strategy.job-total }}
      - name: Show the minutes that have changed
        if: always()
        run: git diff --unified=0 tests/long-minutes.json

  ansible:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13"] # ansible-core 2.19, 2.21, and 2.22, which masks results
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make test-component TESTS=tests/component/ops/remote/test_playbook.py
