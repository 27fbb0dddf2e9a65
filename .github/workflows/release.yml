# Publishes what ci.yml built for a tag, once all of its jobs have passed. docs/internals/release.md
# lists the settings that the repository needs.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  tag:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make check-tag GIT_TAG="$GITHUB_REF_NAME"

  ci:
    needs: tag
    uses: ./.github/workflows/ci.yml

  image-and-chart:
    needs: ci
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
      packages: write
    env:
      REGISTRY: ${{ vars.REGISTRY }}
      # podman and Helm share one login.
      REGISTRY_AUTH_FILE: /tmp/registry-login.json
      HELM_REGISTRY_CONFIG: /tmp/registry-login.json
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: image-*
          merge-multiple: true
          path: build/images
      - name: Log in to the registry
        run: |
          : "${REGISTRY:?set the repository variable REGISTRY}"
          podman login --username "$GITHUB_ACTOR" --password-stdin "${REGISTRY%%/*}" <<<"$TOKEN"
        env:
          TOKEN: ${{ github.token }}
      - run: make publish-image
      - run: make publish-chart

  # The wheels come last, because an index never lets a file be replaced. Each has its own environment, because
  # one trusted publisher can create only one project.
  client:
    needs: image-and-chart
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: akv-client
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: wheels-*
          merge-multiple: true
          path: dist
      - run: make publish-client

  # The server's wheel depends on the client's.
  server:
    needs: client
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: akv-server
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: wheels-*
          merge-multiple: true
          path: dist
      - run: make publish-server
