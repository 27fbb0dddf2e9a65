# The formatters and the quick linters. Enable them with `.venv/bin/pre-commit install`. The hooks run the programs
# in .venv, so their versions are those of tools/requirements and of `make lint`.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: import-linter
        name: import-linter
        entry: .venv/bin/lint-imports --no-logo
        language: system
        types_or: [python, toml]
        pass_filenames: false
      - id: clang-format
        name: clang-format
        entry: .venv/bin/clang-format -i
        language: system
        files: \.[ch]pp$
      - id: includes
        name: C++ include direction
        entry: .venv/bin/python tools/check_includes.py
        language: system
        files: \.[ch]pp$
        pass_filenames: false
      - id: buf-lint
        name: buf lint
        entry: .venv/bin/buf lint
        language: system
        types: [proto]
        pass_filenames: false
