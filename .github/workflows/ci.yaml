# Runs all checks for each change. `.ci/run` has the checks, so that they also run on any machine.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    # New advisories appear without any change of the code.
    - cron: "17 3 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests install Debian's packages, mount disks and create networks.
    container:
      image: rust:1.100.1-trixie
      options: --privileged
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/languages
      - run: git config --global --add safe.directory "$PWD"
      - run: rustup component add clippy rustfmt
      - run: bash .ci/run
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs
          path: target/*.log

  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check
          command-arguments: --config .cargo/deny.toml
