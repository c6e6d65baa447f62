# `pre-commit install` runs these before each commit. They are the commands of `tox -e lint`, and use the tools of the
# active environment (pip install -e '.[test,lint]'), because mypy needs the project's dependencies.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: ruff check --config .ci/ruff.toml --force-exclude
        language: system
        files: \.py$
      - id: ruff-format
        name: ruff format
        entry: ruff format --config .ci/ruff.toml --force-exclude
        language: system
        files: \.py$
      - id: mypy
        name: mypy
        entry: mypy
        language: system
        files: ^keepalive_py/.*\.py$
        pass_filenames: false
