# The quick part of `make lint`, with the tools that requirements/dev.txt pins. Enable it with `pre-commit install`.
repos:
  - repo: local
    hooks:
      - id: tools
        name: install the pinned tools
        entry: make --silent .venv/.ready-dev
        language: system
        always_run: true
        pass_filenames: false
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types: [python]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types: [python]
      - id: import-linter
        name: import-linter
        entry: .venv/bin/lint-imports --no-cache --no-logo
        language: system
        files: ^(deploy/clusterkit|tasks)/
        pass_filenames: false
