# Outrider on a real Hyper-V host. The script also runs on any other one: docs/operations/hyperv.md.
name: Hyper-V
on:
  workflow_dispatch:
  push:
    branches: [main]
permissions:
  contents: read
jobs:
  host:
    runs-on: windows-2025
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup default 1.95
      - run: cargo build --locked --release -p outrider --no-default-features
      - name: Qualify, back up and restore
        # Windows PowerShell 5.1, as on Windows Server.
        shell: powershell
        timeout-minutes: 60
        run: .\packaging\windows\Test-HyperVHost.ps1 -Program target\release\outrider.exe -WorkDir $env:RUNNER_TEMP -ResultDir results -ShadowCopy
      - name: Keep the recording and the logs
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: hyperv-results
          path: results
