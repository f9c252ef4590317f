# Before a merge, and on main to fill the cache: the whole gate. The job has the name of that for a change, so that one
# required check covers both.
name: Merge
on:
  merge_group:
  push:
    branches: [main]
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/test
        with:
          arguments: --all
