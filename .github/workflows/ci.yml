# .ci/run and each part of .ci/full that a release needs, as parallel jobs.
name: CI
on:
  workflow_call:
  pull_request:
  push:
    # A tag gets these jobs from release.yml.
    branches: ["**"]
permissions:
  contents: read
jobs:
  run:
    uses: ./.github/workflows/check.yml
  required:
    uses: ./.github/workflows/full.yml
    with:
      only-required: true
