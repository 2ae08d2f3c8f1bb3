# The parts of .ci/full as parallel jobs: all of them once a week, and the required ones for ci.yml.
name: Full
on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:
  workflow_call:
    inputs:
      only-required:
        description: Only the parts that a release needs
        type: boolean
permissions:
  contents: read
jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        run: echo "parts=$(.ci/full "$LIST" | jq -Rnc '[inputs]')" >>"$GITHUB_OUTPUT"
        env:
          LIST: ${{ inputs.only-required && '--list-required' || '--list' }}
  part:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    uses: ./.github/workflows/check.yml
    with:
      part: ${{ matrix.part }}
