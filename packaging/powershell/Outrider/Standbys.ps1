# Standby VMs and their policies.

function Get-OutriderStandby {
    <#
    .SYNOPSIS
    Gets the standbys of VMs. Name takes wildcards.
    #>
    [CmdletBinding()]
    param([Parameter(Position = 0)] [SupportsWildcards()] [string] $Name = '*')
    (Invoke-Api GET '/standbys').standbys | Where-Object { $_.name -eq $Name -or $_.name -like $Name } | Add-OutriderType Standby
}

function Enable-OutriderStandby {
    <#
    .SYNOPSIS
    Keeps a standby of each VM of a group. Replaces the group's standby policy.
    .EXAMPLE
    Enable-OutriderStandby gold -HostName dr1, dr2 -SwitchMap @{ Production = 'DR' }
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [Parameter(Mandatory, Position = 0)] [string] $Group,
        [Parameter(Mandatory)] [string[]] $HostName,
        [hashtable] $SwitchMap = @{},
        [hashtable] $VolumeMap = @{},
        [timespan] $MaxLag = 0,
        [timespan] $TestEvery = 0,
        [string[]] $StartOrder,
        [string] $TestNetwork
    )
    if (-not $PSCmdlet.ShouldProcess($Group, 'Enable standbys')) { return }
    $policy = @{ hosts = $HostName; switches = $SwitchMap; volumes = $VolumeMap; max_lag_ms = [long] $MaxLag.TotalMilliseconds; test_every_ms = [long] $TestEvery.TotalMilliseconds }
    if ($StartOrder) { $policy.start_order = $StartOrder }
    if ($TestNetwork) { $policy.test_network = $TestNetwork }
    $null = Invoke-Api POST "/groups/$(Format-Segment $Group)/standby" -Body $policy
}

function Disable-OutriderStandby {
    <#
    .SYNOPSIS
    Stops updating the standbys of a group.
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param([Parameter(Mandatory, Position = 0)] [string] $Group)
    if ($PSCmdlet.ShouldProcess($Group, 'Disable standbys')) { $null = Invoke-Api DELETE "/groups/$(Format-Segment $Group)/standby" }
}

function Invoke-OutriderStandby {
    <#
    .SYNOPSIS
    Carries out an operation on standbys, all at once, and waits for it. Each failure is an error.
    .PARAMETER Point
    The recovery point, or its id, with which an unplanned failover starts one VM.
    .PARAMETER Force
    Starts or removes a standby that was changed outside Outrider, and starts a VM although another copy of it may be running.
    .PARAMETER LastClean
    An unplanned failover starts the VMs with their last clean recovery points.
    .PARAMETER AcceptInfected
    Fails over although the data is infected or marked suspect.
    .PARAMETER AcceptLoss
    Switches although the VM then lacks a disk or newer data, or has doubtful data.
    .EXAMPLE
    Get-OutriderStandby sql* | Invoke-OutriderStandby PlannedFailover
    #>
    [CmdletBinding(SupportsShouldProcess, ConfirmImpact = 'High')]
    param(
        [Parameter(Mandatory, Position = 0)]
        [ValidateSet('Update', 'Verify', 'Resync', 'Test', 'PlannedFailover', 'UnplannedFailover', 'Failback', 'Undo', 'Commit', 'Remove')] [string] $Operation,
        [Parameter(Mandatory, Position = 1, ValueFromPipeline)] [object[]] $VM,
        [datetime] $Before,
        [object] $Point,
        [switch] $Partial,
        [switch] $TurnOff,
        [switch] $Force,
        [switch] $LastClean,
        [switch] $AcceptInfected,
        [switch] $AcceptLoss
    )
    begin {
        $id = "$([guid]::NewGuid())"
        $request = @{ id = $id; operation = $Operation -replace 'Failover', '_failover'; vms = @(); partial = ($Partial -or $Operation -notin 'PlannedFailover', 'Failback'); turn_off = [bool] $TurnOff; force = [bool] $Force; accept_loss = [bool] $AcceptLoss }
        if ($LastClean) { $request.last_clean = $true }
        if ($AcceptInfected) { $request.accept_infected = $true }
        if ($Before) { $request.before_unix_ms = ([DateTimeOffset] $Before).ToUnixTimeMilliseconds() }
    }
    process {
        foreach ($one in $VM) {
            if ($PSCmdlet.ShouldProcess((Get-Key $one name), $Operation)) { $request.vms += @{ vm = Get-Key $one vm } }
        }
    }
    end {
        if (-not $request.vms) { return }
        if ($Point) { foreach ($one in $request.vms) { $one.point_id = Get-Key $Point point_id } }
        $begun = Invoke-Api POST '/standbys/operations' -Body $request
        # A VM that has switched returns if another one fails, so no result is final before all are.
        $standbys = @($begun.standbys)
        $keys = @($standbys | ForEach-Object vm)
        while ($standbys | Where-Object { $_.progress -and $_.progress.id -eq $id }) {
            Start-Sleep -Milliseconds 500
            $standbys = @((Get-WorkState '/standbys' 'Get-OutriderStandby').standbys | Where-Object vm -In $keys | Add-OutriderType Standby)
        }
        foreach ($standby in $standbys) {
            $result = $standby.last_update, $standby.last_test, $standby.last_operation | Where-Object { $_ -and $_.id -eq $id }
            if ($result -and $result.failure) { Write-Error "$($standby.name): $Operation failed $($result.failure)" }
            elseif ($result) { $standby }
            elseif ($Operation -ne 'Remove') { Write-Error "$($standby.name): another operation has taken the place of this one" }
        }
        foreach ($one in $begun.skipped) { Write-Error $one.reason }
    }
}
