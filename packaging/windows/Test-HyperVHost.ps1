<#
.SYNOPSIS
Tests Outrider on this Hyper-V host: qualifies the host, then backs up a new VM twice and compares both restores.
.DESCRIPTION
Run it in an elevated Windows PowerShell. It starts a fabric of its own on 127.0.0.1, so the default ports must be free.
It touches no other VM, and removes its own. The exit code is 1 if a step has failed.
.PARAMETER Program
The path of outrider.exe.
.PARAMETER WorkDir
A folder on a volume with 10 GiB free. The test makes a subfolder there, and removes it.
.PARAMETER ResultDir
Receives the report, the recording of WMI calls and the logs, also after a failure. Only the recording has masked names.
.PARAMETER ShadowCopy
Also tests VSS as a guest uses it. That involves all writers, so do not use it on a host with other VMs.
.EXAMPLE
.\Test-HyperVHost.ps1 -Program ..\outrider.exe -WorkDir D:\
#>
#Requires -Version 5.1
[CmdletBinding()]
param(
    [Parameter(Mandatory)] [string] $Program,
    [Parameter(Mandatory)] [string] $WorkDir,
    [string] $ResultDir = 'outrider-results',
    [switch] $ShadowCopy
)
Set-StrictMode -Version 3
$ErrorActionPreference = 'Stop'

$Program = Convert-Path -LiteralPath $Program
$ResultDir = (New-Item -ItemType Directory -Force -Path $ResultDir).FullName
$name = 'outrider-test-' + [guid]::NewGuid().ToString('N').Substring(0, 8)
$work = (New-Item -ItemType Directory -Path (Join-Path (Convert-Path -LiteralPath $WorkDir) $name)).FullName
$failures = [Collections.Generic.List[string]]::new()

# A failed step is recorded, and the next one runs.
function Invoke-Step([string] $Title, [scriptblock] $Action) {
    Write-Host "== $Title"
    try { & $Action | Out-Host }
    catch {
        $failures.Add("${Title}: $_")
        Write-Host "FAILED: $_`n$($_.ScriptStackTrace)"
    }
}

function Invoke-Outrider {
    # Windows PowerShell can take progress messages on standard error for errors.
    $ErrorActionPreference = 'Continue'
    & $Program @args
    if ($LASTEXITCODE -ne 0) { throw "outrider $args exited with $LASTEXITCODE" }
}

function Wait-Until([string] $What, [scriptblock] $Condition) {
    $clock = [Diagnostics.Stopwatch]::StartNew()
    while (-not (& $Condition)) {
        if ($clock.Elapsed.TotalMinutes -gt 3) { throw "Timed out waiting until $What; see outrider.log in $ResultDir." }
        Start-Sleep -Milliseconds 500
    }
}

# Mounts a disk, formats it if it is new, and passes the root of its volume to the action.
function Use-Volume([string] $Vhdx, [scriptblock] $Action) {
    $number = (Mount-VHD -Path $Vhdx -Passthru).DiskNumber
    try {
        if ((Get-Disk -Number $number).PartitionStyle -eq 'RAW') {
            Initialize-Disk -Number $number -PartitionStyle MBR
            $null = New-Partition -DiskNumber $number -UseMaximumSize | Format-Volume -FileSystem NTFS -Confirm:$false
        }
        $partition = Get-Partition -DiskNumber $number
        if ($partition.DriveLetter -notmatch '[A-Z]') { $partition | Add-PartitionAccessPath -AssignDriveLetter }
        & $Action "$((Get-Partition -DiskNumber $number).DriveLetter):\"
    }
    finally { Dismount-VHD -Path $Vhdx }
}

function Get-DataHash([string] $Root) {
    $hashes = foreach ($file in [IO.Directory]::GetFiles($Root, '*.bin') | Sort-Object) {
        [BitConverter]::ToString([Security.Cryptography.SHA256]::Create().ComputeHash([IO.File]::ReadAllBytes($file)))
    }
    $hashes -join ' '
}

function Test-Qualification {
    $config = Join-Path $work 'node.toml'
    Invoke-Outrider config example node | Set-Content -LiteralPath $config -Encoding UTF8
    Invoke-Outrider node qualify --config $config --dir $work --record (Join-Path $ResultDir 'recording.jsonl') --json |
        Tee-Object -LiteralPath (Join-Path $ResultDir 'qualification.json')
}

function Test-ShadowCopy {
    $config = Join-Path $work 'guest.toml'
    @('hypervisor = "none"') + @((Invoke-Outrider config example node) -notmatch '^hypervisor') | Set-Content -LiteralPath $config -Encoding UTF8
    Invoke-Outrider node qualify --config $config --json | Tee-Object -LiteralPath (Join-Path $ResultDir 'shadow-copy.json')
}

# Runs the action while a fabric runs and the module is connected to it.
function Use-Fabric([scriptblock] $Action) {
    $site, $ready, $log = (Join-Path $work 'site'), (Join-Path $work 'ready.json'), (Join-Path $ResultDir 'outrider.log')
    $arguments = "up --dir `"$site`" --address 127.0.0.1 --ready-file `"$ready`" --log-file `"$log`" --until-stdin-closes"
    $start = [Diagnostics.ProcessStartInfo]::new($Program, $arguments)
    $start.UseShellExecute, $start.RedirectStandardInput = $false, $true
    $fabric = [Diagnostics.Process]::Start($start)
    $formerConfig = $env:OUTRIDER_CONFIG
    try {
        Wait-Until 'the fabric runs' {
            if ($fabric.HasExited) { throw "outrider up exited with $($fabric.ExitCode); see $log." }
            Test-Path -LiteralPath $ready
        }
        $operator = Join-Path $site 'fabric/operators/admin'
        $env:OUTRIDER_CONFIG = Join-Path $operator 'operator.toml'
        $token = (Invoke-Outrider user token create test --role admin --json | Out-String | ConvertFrom-Json).token.token
        $secret = [Net.NetworkCredential]::new('', $token).SecurePassword
        Connect-Outrider https://127.0.0.1:9800 -Token $secret -CaFile (Join-Path $operator 'ca.pem')
        & $Action
    }
    finally {
        $env:OUTRIDER_CONFIG = $formerConfig
        $fabric.StandardInput.Close()
        if (-not $fabric.WaitForExit(60000)) { $fabric.Kill() }
    }
}

function Test-BackupAndRestore {
    $timeout = [timespan]::FromMinutes(15)
    $vhdx = Join-Path $work 'data.vhdx'
    $null = New-VHD -Path $vhdx -SizeBytes 256MB -Dynamic
    $null = New-VM -Name $name -Generation 2 -MemoryStartupBytes 256MB -VHDPath $vhdx -Path $work
    if ((Get-Command Set-VM).Parameters.ContainsKey('AutomaticCheckpointsEnabled')) {
        Set-VM -Name $name -AutomaticCheckpointsEnabled $false
    }
    Wait-Until 'the agent reports the VM' { Get-OutriderVM | Where-Object name -EQ $name }

    $backups = foreach ($kind in 'full', 'incremental') {
        $hash = Use-Volume $vhdx {
            param($root)
            $bytes = [byte[]]::new(16MB)
            [Random]::new().NextBytes($bytes)
            [IO.File]::WriteAllBytes("$root$kind.bin", $bytes)
            Get-DataHash $root
        }
        # It has no operating system, and stays in its firmware.
        Start-VM -Name $name
        $job = Start-OutriderBackup $name -Kind $kind -ErrorAction Stop | Wait-OutriderJob -Timeout $timeout -ErrorAction Stop
        if (-not $job.host_clean -or (Get-VMSnapshot -VMName $name)) { throw "The $kind backup has left a checkpoint." }
        Stop-VM -Name $name -TurnOff
        @{ Copy = "$name-$kind"; Hash = $hash; Point = Get-OutriderPoint $name | Where-Object point_id -EQ $job.point_id }
    }
    foreach ($backup in $backups) {
        $copy = $backup.Copy
        $null = Restore-OutriderVM $backup.Point -Name $copy -Folder (Join-Path $work $copy) -Disconnect -ErrorAction Stop |
            Wait-OutriderJob -Timeout $timeout -ErrorAction Stop
        $hash = Use-Volume (Get-VMHardDiskDrive -VMName $copy).Path { param($root) Get-DataHash $root }
        if (-not $hash -or $hash -ne $backup.Hash) { throw "The files of $copy differ from those that were backed up." }
        Start-VM -Name $copy
        "$copy has the files of its recovery point, and starts."
    }
}

$null = Start-Transcript -LiteralPath (Join-Path $ResultDir 'transcript.txt')
try {
    Invoke-Step "Load the module in PowerShell $($PSVersionTable.PSVersion)" {
        Import-Module (Join-Path $PSScriptRoot '../powershell/Outrider/Outrider.psd1') -Force
    }
    Invoke-Step 'Start Hyper-V (needs its role, its PowerShell module and an elevated prompt)' {
        Start-Service vmms
        $null = Get-VMHost
    }
    if ($failures.Count -eq 0) {
        Invoke-Step 'Qualify the host' { Test-Qualification }
        try { Invoke-Step 'Back up and restore a VM' { Use-Fabric { Test-BackupAndRestore } } }
        finally {
            Invoke-Step 'Remove the test VMs' {
                foreach ($vm in @(Get-VM | Where-Object Name -Like "$name*")) {
                    if ($vm.State -ne 'Off') { Stop-VM -VM $vm -TurnOff }
                    Remove-VM -VM $vm -Force
                }
            }
        }
    }
    if ($ShadowCopy) { Invoke-Step 'Qualify shadow copies' { Test-ShadowCopy } }
}
finally {
    Invoke-Step "Remove $work" { Remove-Item -LiteralPath $work -Recurse -Force }
    $failures | ForEach-Object { Write-Host "FAILED: $_" }
    Write-Host "Failed steps: $($failures.Count). The results are in $ResultDir."
    $null = Stop-Transcript
}
exit [int]($failures.Count -gt 0)
