# Waits for a job while the coordinators fail in the ways of an election and a restart.
param($Module)
$ErrorActionPreference = 'Stop'
Set-StrictMode -Version 3.0

$outrider = Import-Module $Module -PassThru
function Set-Failures([string[]] $Ids) {
    & $outrider {
        $script:PollIntervalMs = 1
        $script:Failures = [Collections.Queue]::new($args[0])
        function script:Invoke-Api {
            if ($script:Failures.Count) { throw (New-Failure $script:Failures.Dequeue() 'It failed.' $null) }
            ConvertFrom-Json '{"job": {"job_id": "j1", "state": "completed", "ended_unix_ms": 1}}'
        }
    } $Ids
}
function Get-FailureId([scriptblock] $Action) {
    try { $null = & $Action } catch { $_.FullyQualifiedErrorId.Split(',')[0] }
}

Set-Failures 'Unreachable', 'OUT-C-0001', 'OUT-C-0002', 'Http503'
$job = Wait-OutriderJob j1 -WarningVariable warnings -WarningAction SilentlyContinue
"outage: $($job.state), $($warnings.Count) warning"

Set-Failures 'OUT-C-0005'
"refusal: $(Get-FailureId { Wait-OutriderJob j1 })"

Set-Failures 'Unreachable'
"timeout: $(Get-FailureId { Wait-OutriderJob j1 -Timeout 0 })"
