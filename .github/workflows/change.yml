# Every push to a pull request: the quick checks, and the suites for the files that it changes.
name: Change
on: pull_request
permissions:
  contents: read
concurrency:
  group: change-${{ github.ref }}
  cancel-in-progress: true
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/test
        with:
          arguments: --since ${{ github.event.pull_request.base.sha }}
