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
  nightly:
    if: github.event_name == 'workflow_dispatch' || github.event.schedule == '17 1 * * *'
    strategy:
      fail-fast: false
      matrix:
        command:
          - make --keep-going check
          - make test-systemd test-k8s
    uses: ./.github/workflows/job.yml
    with:
      command: ${{ matrix.command }}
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
