name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  tests:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    container:
      # As root on Debian, .ci/run installs what the tests need. Some of them mount file systems, or create namespaces.
      image: python:3.11-bookworm
      options: --init --privileged --volume /dev:/dev
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          fetch-depth: 0 # The tests of upgrades run earlier releases from the history.
          persist-credentials: false
      - run: git config --system --add safe.directory '*'
      - run: .ci/run
