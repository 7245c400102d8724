# Shows what the next releases of Celery and kombu will break, before users install them.
# This workflow is checked with actionlint. It has not run on GitHub yet.
name: Upstream

on:
  schedule:
    - cron: "23 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  main-branches:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: actions/setup-python@v6
        with: {python-version: "3.15"}
      - uses: actions/setup-node@v6
        with: {node-version: "26"}
      - run: make newest UPSTREAM=yes
