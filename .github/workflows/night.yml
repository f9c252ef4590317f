# Each night: what takes too long for a merge, new seeds, and advisories. The runners are virtual machines with cgroup v2.
name: Night
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 210
    strategy:
      fail-fast: false
      matrix:
        part: [advisories, gate, cargo, newcomer, upgrade, long, simulation, chaos, churn, fuzz, counts, packages, arm64]
    steps:
      - uses: actions/checkout@v4
        with:
          # The last release is built from the history.
          fetch-depth: 0
          persist-credentials: false
      - if: matrix.part == 'packages'
        run: sudo apt-get update && sudo apt-get install --yes debootstrap
      - if: matrix.part == 'arm64'
        run: |
          sudo apt-get update && sudo apt-get install --yes --no-install-recommends g++-aarch64-linux-gnu qemu-user
          rustup toolchain install && rustup target add aarch64-unknown-linux-gnu
      - if: matrix.part == 'counts'
        run: sudo apt-get update && sudo apt-get install --yes valgrind "linux-tools-$(uname -r)"
      - uses: ./.github/actions/test
        with:
          arguments: --nightly ${{ matrix.part }}
          cache: ${{ matrix.part }}
