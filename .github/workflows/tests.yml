# The tiers of tests (docs/development.md) for GitHub Actions. Each change gets the parts of .ci/run, with one job for
# each suite. The release tier runs weekly and on request, with one job for each step.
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

env:
  KERNELS: ~/.cache/keepalive_py

jobs:
  commands:
    runs-on: ubuntu-latest
    outputs:
      list: ${{ steps.list.outputs.list }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - id: list
        name: List the commands of the tier
        run: |
          case $GITHUB_EVENT_NAME in
          schedule | workflow_dispatch) tests/release python3 --list | sed 's/^/tox -e release -- /' ;;
          *)
            printf '%s\n' tox 'tox -e slow' 'tox -e docs' 'tox -e user -- -n 2 tests/traffic/test_{reference_demo,acceptance}.py'
            tests/system python3 --list | sed 's/^/tox -e system -- /'
            ;;
          esac | jq --raw-input --slurp --raw-output '"list=" + (split("\n")[:-1] | tojson)' >>"$GITHUB_OUTPUT"

  # Builds the test kernel once, if the cache does not have it.
  kernel:
    runs-on: ubuntu-latest
    container: debian:12
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/cache@v5
        with:
          path: ${{ env.KERNELS }}
          key: kernel-${{ hashFiles('tests/kernel/build-kernel', 'tests/kernel/kernel.config') }}
      - run: tests/kernel/build-kernel

  tests:
    name: ${{ matrix.command }}
    needs: [commands, kernel]
    runs-on: ubuntu-latest
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        command: ${{ fromJSON(needs.commands.outputs.list) }}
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
      - uses: actions/cache/restore@v5
        with:
          path: ${{ env.KERNELS }}
          key: kernel-${{ hashFiles('tests/kernel/build-kernel', 'tests/kernel/kernel.config') }}
      - name: Install the tools that build the packages
        if: startsWith(matrix.command, 'tox -e release')
        run: apt-get install -y --no-install-recommends binutils bzip2 crun rpm umoci
      - name: Install micromamba
        if: startsWith(matrix.command, 'tox -e release')
        uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      - name: Run the tests
        run: ${{ matrix.command }}

  newest-python:
    runs-on: ubuntu-latest
    container:
      image: python:3
      options: --privileged --init --tmpfs /dev/shm:exec,size=4g
    steps:
      - name: Install tox, and the programs without which tests would be skipped
        run: |
          apt-get update
          apt-get install -y --no-install-recommends iproute2 procps
          pip install tox
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: tox
