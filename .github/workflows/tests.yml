# The three tiers of tests (docs/development.md) for GitHub Actions. This file is untested: the project's CI is .ci/run.
name: tests

on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  tests:
    name: ${{ matrix.command }}
    runs-on: ubuntu-latest
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        # Each change gets the first two tiers. The third runs weekly and on request.
        command: >-
          ${{ fromJSON((github.event_name == 'schedule' || github.event_name == 'workflow_dispatch')
          && '["tox -e release"]' || '["tox", ".ci/run"]') }}
    # The tests install Debian's packages and create network namespaces. Their processes need an init that reaps them.
    container:
      image: debian:12
      options: --privileged --init --tmpfs /dev/shm:exec,size=4g
    steps:
      - name: Install tox, and the programs without which tests would be skipped
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates git iproute2 procps tox
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v6
        with:
          # Tests of upgrades run earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - name: Keep the test kernel
        if: matrix.command != 'tox'
        uses: actions/cache@v5
        with:
          path: ~/.cache/keepalive_py
          key: kernel-${{ hashFiles('tests/kernel/build-kernel', 'tests/kernel/kernel.config') }}
      - name: Install the tools that build the packages
        if: matrix.command == 'tox -e release'
        run: apt-get install -y --no-install-recommends binutils bzip2 crun rpm umoci
      - name: Install micromamba
        if: matrix.command == 'tox -e release'
        uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      - name: Run the tests
        run: ${{ matrix.command }}
