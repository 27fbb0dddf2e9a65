# Runs one command as root on Debian 12, whose packages the setup script and the tests install.
name: Job

on:
  workflow_call:
    inputs:
      command:
        type: string
        required: true
      runner:
        type: string
        default: ubuntu-24.04
      timeout-minutes:
        type: number
        default: 60
      upload-dist:
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  run:
    runs-on: ${{ inputs.runner }}
    timeout-minutes: ${{ inputs.timeout-minutes }}
    container:
      image: buildpack-deps:bookworm
      # The tests create namespaces and cgroups and use io_uring, and killed processes need an init to reap them.
      options: --privileged --cgroupns host --init
      volumes:
        - /dev:/dev # New loop devices appear only in the host's /dev.
        - /tmp:/tmp # containerd cannot keep its layers on the container's overlay file system.
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    steps:
      - name: Free disk space for the engines
        run: rm -rf /unused/*/*
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 0 # `make test-upgrade` builds the last release
      - name: Trust the checkout, which belongs to the runner's user
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: ${{ inputs.command }}
        env:
          AKV_CI: "1"
      - name: Keep the fuzzers' crashing inputs and the logs of Kubernetes
        uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: ${{ inputs.command }}
          path: |
            build/fuzz/*-crash-*
            build/k8s/logs
          if-no-files-found: ignore
      - uses: actions/upload-artifact@v4
        if: inputs.upload-dist
        with:
          name: dist-${{ runner.arch }}
          path: dist/
      - uses: actions/upload-artifact@v4
        if: inputs.upload-dist
        with:
          name: wheels-${{ runner.arch }}
          path: dist/*.whl
