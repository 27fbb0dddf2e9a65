# The tests that are too slow to run for every change. A manual run starts all of them.
name: Scheduled

on:
  schedule:
    - cron: "17 1 * * *"
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suite:
    if: github.event_name == 'workflow_dispatch' || github.event.schedule == '17 1 * * *'
    strategy:
      fail-fast: false
      matrix:
        # The Makefile's ALL_SUITES, which tests/unit/repo/test_suites.py compares with this list.
        suite:
          - test-server
          - test-dataplane
          - test-cluster
          - test-simulation
          - test-faults
          - test-fleet
          - test-deploy
          - test-emulated
          - test-vllm
          - test-releases
          - test-gpu-runner
          - test-sglang
          - test-models
          - test-cuda
          - test-fallback
          - test-upgrade
          - asan
          - client-asan
          - tsan
          - tidy
          - fuzz
          - properties
    uses: ./.github/workflows/job.yml
    with:
      command: make ${{ matrix.suite }}
      timeout-minutes: 90 # longer than any test's own timeout, so that pytest reports a test that hangs

  kubernetes:
    if: github.event_name == 'workflow_dispatch' || github.event.schedule == '17 1 * * *'
    uses: ./.github/workflows/job.yml
    with:
      command: make test-k8s
      timeout-minutes: 240

  weekly:
    if: github.event_name == 'workflow_dispatch' || github.event.schedule == '17 4 * * 1'
    strategy:
      fail-fast: false
      matrix:
        command:
          - make test-systems
          - make lab
          - make test-engines VLLM=latest
          - make native-tests AKV_SEPARATE=.
    uses: ./.github/workflows/job.yml
    with:
      command: ${{ matrix.command }}
      timeout-minutes: 240
