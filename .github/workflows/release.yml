# Builds and tests the files of a release. It publishes nothing: see docs/internals/contributing.md.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # for the test of `pip install git+URL`
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: |
            3.14
            3.13
            3.12
            3.11
      - run: tests/run.sh
      - run: python -m deploy.release --tag "$GITHUB_REF_NAME" --git
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist/
          if-no-files-found: error
