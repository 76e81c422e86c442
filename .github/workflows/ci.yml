name: CI

on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 3 * * 1"
  workflow_call:

permissions: {}

concurrency:
  group: ci-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    name: Format, types, documentation, workflows
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: go install github.com/rhysd/actionlint/cmd/actionlint@v1.7.12
      - run: PATH="$(go env GOPATH)/bin:$PATH" make check site check-workflows

  test:
    name: make ${{ matrix.targets }}, Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        python: ["3.13", "3.14", "3.15"]
        targets: ${{ fromJSON(github.event_name == 'schedule' && '["test-slow", "fuzz", "chart"]' || github.event_name == 'push' && '["demo test", "test-slow"]' || '["demo test"]') }}
        exclude: # Once is enough for these.
          - {python: "3.13", targets: test-slow}
          - {python: "3.13", targets: fuzz}
          - {python: "3.13", targets: chart}
          - {python: "3.15", targets: test-slow}
          - {python: "3.15", targets: fuzz}
          - {python: "3.15", targets: chart}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # a test builds the former release
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: ${{ matrix.python }}
      - name: Remove the runner's Docker, which conflicts with the distribution's
        run: sudo apt-get purge --yes '~i~n^docker' '~i~n^containerd'
      - run: xargs make PYTHON=python3 <<<"$TARGETS"
        env:
          TARGETS: ${{ matrix.targets }}
