# One job: .ci/run, or a part of .ci/full.
name: Check
on:
  workflow_call:
    inputs:
      part:
        description: A part of .ci/full to run instead of .ci/run
        type: string
permissions:
  contents: read
jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.part && 360 || 90 }}
    container:
      # .ci/tools installs packages of Debian 12, and tests make namespaces and mounts.
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD" && rustup component add clippy rustfmt
      - run: if [ -n "$PART" ]; then .ci/full "$PART"; else .ci/run; fi
        env:
          PART: ${{ inputs.part }}
      # packaging/release asks for the record of this pass.
      - uses: actions/upload-artifact@v4
        with:
          name: pass-${{ inputs.part || 'run' }}
          path: ~/.cache/outrider-tools/passes
          overwrite: true
