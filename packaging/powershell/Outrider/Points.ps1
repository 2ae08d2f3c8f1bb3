# Recovery points and restores.

function Get-OutriderPoint {
    <#
    .SYNOPSIS
    Gets the recovery points of VMs, newest first. Without First, it gets all of them.
    .PARAMETER WithWaysBack
    Also the points with the states that rollbacks and replacements have discarded.
    .EXAMPLE
    Get-OutriderVM sql* | Get-OutriderPoint -First 1
    #>
    [CmdletBinding()]
    param([Parameter(Mandatory, Position = 0, ValueFromPipeline)] $VM, [ValidateRange(1, 1000)] [int] $First = 1000, [switch] $WithWaysBack)
    process {
        $query = @{ vm = Get-Key $VM vm; limit = $First }
        if ($WithWaysBack) { $query.with_ways_back = 'true' }
        do {
            try { $page = Invoke-Api GET '/points' -Query $query }
            catch { return $PSCmdlet.WriteError($_) }
            $page.points | Add-OutriderType Point
            $query.after = $page.next
        } while ($query.after -and -not $PSBoundParameters.ContainsKey('First'))
    }
}

function Lock-OutriderPoint {
    <#
    .SYNOPSIS
    Makes recovery points immutable until a time. The lock cannot be shortened.
    #>
    [CmdletBinding(SupportsShouldProcess, ConfirmImpact = 'High')]
    param([Parameter(Mandatory, Position = 0, ValueFromPipeline)] $Point, [Parameter(Mandatory)] [datetime] $Until)
    process {
        Edit-Point $PSCmdlet $Point lock "Lock until $Until" @{ until_unix_ms = ([DateTimeOffset]$Until).ToUnixTimeMilliseconds() }
    }
}

function Protect-OutriderPoint {
    <#
    .SYNOPSIS
    Puts a hold on recovery points: the retention policy does not expire them until it is released.
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param([Parameter(Mandatory, Position = 0, ValueFromPipeline)] $Point, [Parameter(Mandatory)] [string] $Reason)
    process { Edit-Point $PSCmdlet $Point hold 'Hold' @{ why = $Reason } }
}

function Unprotect-OutriderPoint {
    <#
    .SYNOPSIS
    Releases the hold on recovery points.
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param([Parameter(Mandatory, Position = 0, ValueFromPipeline)] $Point)
    process { Edit-Point $PSCmdlet $Point release 'Release the hold' @{} }
}

function Remove-OutriderPoint {
    <#
    .SYNOPSIS
    Deletes recovery points. A held or locked one is refused, and so is a VM's last one without Last.
    #>
    [CmdletBinding(SupportsShouldProcess, ConfirmImpact = 'High')]
    param([Parameter(Mandatory, Position = 0, ValueFromPipeline)] $Point, [string] $Reason, [switch] $Last)
    process { Edit-Point $PSCmdlet $Point delete 'Delete' @{ why = $Reason; last = $Last.IsPresent } }
}

function Restore-OutriderVM {
    <#
    .SYNOPSIS
    Restores VMs from recovery points. With WhatIf, it returns the coordinators' plan.
    .PARAMETER Source
    A recovery point; or a VM or its name, for its newest recovery point.
    .PARAMETER LastClean
    For a VM: its last clean recovery point instead, before the first open finding of a scan.
    .PARAMETER AcceptInfected
    Take a recovery point although it is infected or marked suspect.
    .PARAMETER Overwrite
    Replace the VM of that name. It asks first, unless -Confirm:$false is given.
    .PARAMETER Discard
    Do not store the present state of the VM that is replaced. The restore cannot be undone.
    .PARAMETER Connect
    Connect a copy to the network of its original.
    .PARAMETER Again
    Replace a VM that has run since it was restored, and discard what it has written.
    .PARAMETER Setting
    Any other fields of POST /restores.
    .EXAMPLE
    Restore-OutriderVM web -Name web-copy -Wait
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] $Source,
        [string] $Name,
        [string] $HostName,
        [string] $Folder,
        [switch] $Overwrite,
        [switch] $Discard,
        [switch] $KeepGuid,
        [switch] $HighlyAvailable,
        [switch] $Disconnect,
        [switch] $Connect,
        [switch] $Again,
        [switch] $PowerOn,
        [switch] $Instant,
        [switch] $LastClean,
        [switch] $AcceptInfected,
        [hashtable] $Setting = @{},
        [switch] $Wait
    )
    begin {
        $jobs = [Collections.Generic.List[object]]::new()
        if ($Overwrite -and -not $PSBoundParameters.ContainsKey('Confirm') -and $ConfirmPreference -ne 'None') { $ConfirmPreference = 'Low' }
    }
    process {
        $body = @{
            name = $Name; to_host = $HostName; folder = $Folder
            overwrite = $Overwrite.IsPresent; keep_guid = $KeepGuid.IsPresent; highly_available = $HighlyAvailable.IsPresent
            disconnect = $Disconnect.IsPresent; power_on = $PowerOn.IsPresent; instant = $Instant.IsPresent
            connect = $Connect.IsPresent; again = $Again.IsPresent
        }
        if ($Discard) { $body.discard = $true }
        if ($LastClean) { $body.last_clean = $true }
        if ($AcceptInfected) { $body.accept_infected = $true }
        foreach ($key in $Setting.Keys) { $body[$key] = $Setting[$key] }
        $label = Add-Source $body $Source
        $action = if ($Overwrite) { 'Restore, replacing the existing VM' } else { 'Restore' }
        try {
            if ($PSCmdlet.ShouldProcess($label, $action)) { $jobs.Add((Invoke-Api POST '/restores' -Body $body).job) }
            elseif ($WhatIfPreference) { Invoke-Api POST '/restores/plan' -Body $body }
        }
        catch { $PSCmdlet.WriteError($_) }
    }
    end { if ($Wait) { $jobs | Wait-OutriderJob } else { $jobs | Add-OutriderType Job } }
}

function Start-OutriderRollback {
    <#
    .SYNOPSIS
    Turns VMs off, and puts their disks back to recovery points. With WhatIf, it returns the coordinators' plan.
    .PARAMETER Source
    A recovery point; or a VM or its name, for its newest recovery point.
    .PARAMETER LastClean
    For a VM: its last clean recovery point instead, before the first open finding of a scan.
    .PARAMETER AcceptInfected
    Take a recovery point although it is infected or marked suspect.
    .PARAMETER Quick
    Compare only what change tracking names. The next backup then compares all data.
    .PARAMETER KeepReplaced
    Hold the recovery point with the VM's present state until it is released.
    .PARAMETER Discard
    Do not store the VM's present state first. The rollback cannot be undone.
    .PARAMETER Again
    Roll a VM back that has run since it was restored, and discard what it has written.
    .PARAMETER Setting
    Any other fields of POST /rollbacks.
    .EXAMPLE
    Start-OutriderRollback web -PowerOn -Wait
    #>
    [CmdletBinding(SupportsShouldProcess, ConfirmImpact = 'High')]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] $Source,
        [switch] $Quick,
        [switch] $KeepReplaced,
        [switch] $Discard,
        [switch] $Again,
        [switch] $PowerOn,
        [switch] $LastClean,
        [switch] $AcceptInfected,
        [hashtable] $Setting = @{},
        [switch] $Wait
    )
    begin { $jobs = [Collections.Generic.List[object]]::new() }
    process {
        $body = @{ quick = $Quick.IsPresent; keep_replaced = $KeepReplaced.IsPresent; again = $Again.IsPresent; power_on = $PowerOn.IsPresent }
        if ($Discard) { $body.discard = $true }
        if ($LastClean) { $body.last_clean = $true }
        if ($AcceptInfected) { $body.accept_infected = $true }
        foreach ($key in $Setting.Keys) { $body[$key] = $Setting[$key] }
        $label = Add-Source $body $Source
        try {
            if ($PSCmdlet.ShouldProcess($label, 'Roll the VM back')) { $jobs.Add((Invoke-Api POST '/rollbacks' -Body $body).job) }
            elseif ($WhatIfPreference) { Invoke-Api POST '/rollbacks/plan' -Body $body }
        }
        catch { $PSCmdlet.WriteError($_) }
    }
    end { if ($Wait) { $jobs | Wait-OutriderJob } else { $jobs | Add-OutriderType Job } }
}

# Names a recovery point or a VM in a request, and returns what a prompt calls it.
function Add-Source([hashtable] $Body, $Source) {
    if ($Source.PSObject.TypeNames -contains 'Outrider.Point') {
        $Body.point_id = $Source.point_id
        return Format-Point $Source
    }
    $Body.vm = Get-Key $Source vm
    Get-Key $Source name
}

function Edit-Point($Cmdlet, $Point, [string] $Call, [string] $Action, [hashtable] $Body) {
    if (-not $Cmdlet.ShouldProcess((Format-Point $Point), $Action)) { return }
    $Body.point_ids = @(Get-Key $Point point_id)
    try { $null = Invoke-Api POST "/points/$Call" -Body $Body } catch { $Cmdlet.WriteError($_) }
}

function Format-Point($Point) {
    if ($Point.PSObject.TypeNames -contains 'Outrider.Point') { "recovery point of $($Point.vm_name) from $($Point.taken)" } else { "$Point" }
}
