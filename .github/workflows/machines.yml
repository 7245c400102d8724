# Deploys to the runner itself over SSH: a real kernel, Ubuntu, Arm and RabbitMQ's own repositories, which labs lack.
# This workflow is checked with actionlint. It has not run on GitHub yet.
name: Real machines

on:
  schedule:
    - cron: "17 3 * * 2"
  push:
    branches: [main]
    paths: [.github/workflows/machines.yml, .ci/deploy-here]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  deploy:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        include:
          - {runner: ubuntu-24.04, broker: distribution, outcome: deployed}
          - {runner: ubuntu-24.04, broker: "4.3", outcome: deployed}
          - {runner: ubuntu-24.04, broker: "4.4", outcome: deployed}
          - {runner: ubuntu-24.04-arm, broker: distribution, outcome: deployed}
          # RabbitMQ's repositories have no Erlang for Arm.
          - {runner: ubuntu-24.04-arm, broker: "4.3", outcome: refused}
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: actions/setup-python@v6
        with: {python-version: "3.15"}
      - run: .ci/deploy-here ${{ matrix.broker }} ${{ matrix.outcome }}
