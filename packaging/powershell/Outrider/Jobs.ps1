# Backups and jobs.

$script:PollIntervalMs = 500

function Start-OutriderBackup {
    <#
    .SYNOPSIS
    Backs up VMs or protection groups. A VM of a group that is left out is reported as an error.
    .PARAMETER Wait
    Wait until all jobs have ended; each that did not complete is an error.
    .EXAMPLE
    Get-OutriderGroup gold | Start-OutriderBackup -Kind full -Wait
    #>
    [CmdletBinding(SupportsShouldProcess, DefaultParameterSetName = 'VM')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline, ParameterSetName = 'VM')] $VM,
        [Parameter(Mandatory, ParameterSetName = 'Group')] $Group,
        [ValidateSet('incremental', 'full', 'check')] [string] $Kind = 'incremental',
        [switch] $Wait
    )
    begin { $jobs = [Collections.Generic.List[object]]::new() }
    process {
        $target = if ($Group) { $Group } else { $VM }
        $isGroup = $Group -or $target.PSObject.TypeNames -contains 'Outrider.Group'
        $body = if ($isGroup) { @{ group = Get-Key $target group_id } } else { @{ vm = Get-Key $target vm } }
        $body.kind = $Kind.ToLowerInvariant()
        if (-not $PSCmdlet.ShouldProcess((Get-Key $target name), "Back up ($Kind)")) { return }
        try {
            $answer = Invoke-Api POST '/backups' -Body $body
            $jobs.AddRange(@($answer.jobs))
            if ($answer.PSObject.Properties['skipped']) {
                foreach ($skipped in $answer.skipped) {
                    $PSCmdlet.WriteError((New-Failure 'Skipped' "A VM was left out: $(ConvertTo-Json $skipped -Compress)" $skipped))
                }
            }
        }
        catch { $PSCmdlet.WriteError($_) }
    }
    end { if ($Wait) { $jobs | Wait-OutriderJob } else { $jobs | Add-OutriderType Job } }
}

function Get-OutriderJob {
    <#
    .SYNOPSIS
    Gets jobs, newest first.
    .EXAMPLE
    Get-OutriderJob -State failed -Days 1
    #>
    [CmdletBinding()]
    param(
        [Parameter(Position = 0, ValueFromPipeline)] $VM,
        [string] $State,
        [ValidateRange(1, 36500)] [Nullable[int]] $Days,
        [ValidateRange(1, 1000)] [int] $First = 100
    )
    process {
        $query = @{ state = $State; days = $Days; limit = $First }
        if ($VM) { $query.vm = Get-Key $VM vm }
        try { (Invoke-Api GET '/jobs' -Query $query).jobs | Add-OutriderType Job } catch { $PSCmdlet.WriteError($_) }
    }
}

function Wait-OutriderJob {
    <#
    .SYNOPSIS
    Waits until jobs have ended. Each that did not complete in time is an error; it is not cancelled.
    #>
    [CmdletBinding()]
    param([Parameter(Mandatory, Position = 0, ValueFromPipeline)] $Job, [timespan] $Timeout = [timespan]::MaxValue)
    begin { $clock = [Diagnostics.Stopwatch]::StartNew() }
    process {
        try {
            while ($true) {
                $current = (Get-WorkState (Get-JobPath $Job) 'Get-OutriderJob' ($Timeout - $clock.Elapsed)).job
                if ($current.ended_unix_ms -or $clock.Elapsed -ge $Timeout) { break }
                Start-Sleep -Milliseconds $script:PollIntervalMs
            }
        }
        catch { return $PSCmdlet.WriteError($_) }
        $current | Add-OutriderType Job
        if ($current.state -notin 'completed', 'completed with warnings') {
            $message = "The $($current.kind) of $($current.vm_name) is $($current.state). $($current.reason)"
            $PSCmdlet.WriteError((New-Failure 'JobNotCompleted' $message $current))
        }
    }
}

function Stop-OutriderJob {
    <#
    .SYNOPSIS
    Cancels jobs.
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param([Parameter(Mandatory, Position = 0, ValueFromPipeline)] $Job)
    process {
        if (-not $PSCmdlet.ShouldProcess((Get-Key $Job job_id), 'Cancel')) { return }
        try { $null = Invoke-Api POST "$(Get-JobPath $Job)/cancel" } catch { $PSCmdlet.WriteError($_) }
    }
}

function Get-JobPath($Job) { '/jobs/' + (Format-Segment (Get-Key $Job job_id)) }
