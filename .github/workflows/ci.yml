name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 1 * * *"
    - cron: "17 4 * * 1"

permissions:
  contents: read

jobs:
  test-and-build:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'schedule' && 180 || 60 }}
    container:
      image: buildpack-deps:bookworm
      # The tests create network namespaces and use io_uring, and killed processes need an init to reap them.
      options: --privileged --init --shm-size 4g
      volumes: ["/usr/local/lib/android:/unused/android", "/usr/share/dotnet:/unused/dotnet"]
    steps:
      - name: Free disk space for the engines
        run: rm -rf /unused/*/*
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 0 # `make check` builds the last release
      - name: Trust the checkout, which belongs to the runner's user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Run all that CI leaves out, every night
        if: github.event.schedule == '17 1 * * *'
        run: make --keep-going check
        env:
          AKV_CI: "1"
      - name: Try the newest vLLM, every week
        if: github.event.schedule == '17 4 * * 1'
        run: make test-engines VLLM=latest
      - run: .ci/run && make test-dist
        if: github.event_name != 'schedule'
      - uses: actions/upload-artifact@v4
        if: github.event_name != 'schedule'
        with:
          name: dist
          path: dist/
