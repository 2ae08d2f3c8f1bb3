# Outrider on a real Hyper-V host. The script also runs on any other one: docs/internals/rules/hosts.md.
name: Hyper-V
on:
  workflow_dispatch:
  push:
    branches: [main]
permissions:
  contents: read
jobs:
  # As in release.yml, so the host tests the packages that users get.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 22
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD"
      - run: packaging/release "v$(cargo pkgid -p outrider | sed 's/.*[@#]//')"
      - run: mkdir packages && cp target/releases/*/*-windows-* packages
      - uses: actions/upload-artifact@v4
        with:
          name: windows-packages
          path: packages
          if-no-files-found: error
  host:
    needs: build
    runs-on: windows-2025
    timeout-minutes: 150
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: windows-packages
      - name: Install, qualify, back up, restore and fail over
        # Windows PowerShell 5.1, as on Windows Server.
        shell: powershell
        timeout-minutes: 140
        run: |
          $package = (Get-Item *.msi).BaseName
          Expand-Archive "$package.zip" .
          & ".\$package\test\Test-HyperVHost.ps1" -Program "$package\outrider.exe" -Installer "$package.msi" -WorkDir $env:RUNNER_TEMP -ResultDir results -ShadowCopy
      - name: Keep the recording and the logs
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: hyperv-results
          path: results
