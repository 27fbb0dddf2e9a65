# Tests every change, and builds the wheels and images that release.yml publishes.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    uses: ./.github/workflows/job.yml
    with:
      command: .ci/run demo test
      runner: ${{ matrix.runner }}

  # The pinned CPU builds of the engines need x86-64.
  gate:
    uses: ./.github/workflows/job.yml
    with:
      command: .ci/run test-gate

  dist:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    uses: ./.github/workflows/job.yml
    with:
      command: make test-dist
      runner: ${{ matrix.runner }}
      upload-dist: true

  image:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make image-archive
      - uses: actions/upload-artifact@v4
        if: github.ref_type == 'tag'
        with:
          name: image-${{ runner.arch }}
          path: build/images/
