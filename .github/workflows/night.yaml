# Runs the long tests each night, with new seeds. tests/night.sh defines the jobs, so that they also
# run on any machine: `bash tests/run night JOB`.
name: Night

on:
  schedule:
    - cron: "23 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      jobs: ${{ steps.list.outputs.jobs }}
    steps:
      - uses: actions/checkout@v7
      - id: list
        run: echo "jobs=$(bash tests/run jobs | jq --raw-input . | jq --slurp -c .)" >>"$GITHUB_OUTPUT"

  run:
    needs: list
    name: ${{ matrix.job }} ${{ matrix.round }}
    strategy:
      fail-fast: false
      matrix:
        job: ${{ fromJSON(needs.list.outputs.jobs) }}
        round: [1]
        # Further seeds for the jobs that search at random.
        include:
          - { job: replicas, round: 2 }
          - { job: simulation, round: 2 }
          - { job: simulation, round: 3 }
          - { job: simulation, round: 4 }
          - { job: chaos, round: 2 }
          - { job: chaos, round: 3 }
          - { job: chaos, round: 4 }
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # The tests install Debian's packages, mount disks and create networks.
    container:
      image: rust:1.100.1-trixie
      options: --privileged
    steps:
      - uses: actions/checkout@v7
        with:
          # The job `upgrade` builds the commit of the last release.
          fetch-depth: 0
      - uses: ./.github/actions/languages
      - run: git config --global --add safe.directory "$PWD"
      - run: bash tests/run setup night
      - run: bash tests/run night ${{ matrix.job }}
      - if: failure() || cancelled()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ matrix.job }}-${{ matrix.round }}
          path: |
            target/*.log
            target/upgrade/run/*.log
