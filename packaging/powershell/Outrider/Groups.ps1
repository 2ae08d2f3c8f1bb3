# Protection groups.

function Get-OutriderGroup {
    <#
    .SYNOPSIS
    Gets protection groups. Name takes wildcards.
    #>
    [CmdletBinding()]
    param([Parameter(Position = 0)] [SupportsWildcards()] [string] $Name = '*')
    (Invoke-Api GET '/groups').groups | Where-Object { $_.name -eq $Name -or $_.name -like $Name } | Add-OutriderType Group
}

function New-OutriderGroup {
    <#
    .SYNOPSIS
    Creates a protection group, with the VMs that are piped to it.
    .PARAMETER Schedule
    Rules such as 'daily at 22:00'.
    .PARAMETER Retention
    How many recovery points to keep, such as @{ daily = 14; monthly = 12 }. Without it, all are kept.
    .PARAMETER Setting
    Any other fields of POST /groups.
    .PARAMETER ReduceProtection
    Accepts that VMs lose protection, such as off-site copies, by leaving their group.
    .EXAMPLE
    Get-OutriderVM sql* | New-OutriderGroup gold -Schedule 'daily at 22:00' -Retention @{ daily = 14 }
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [Parameter(Mandatory, Position = 0)] [string] $Name,
        [Parameter(ValueFromPipeline)] [object[]] $VM,
        [string[]] $Schedule,
        [hashtable] $Retention,
        [hashtable] $Setting = @{},
        [switch] $ReduceProtection
    )
    begin { $members = [Collections.Generic.List[object]]::new() }
    process { if ($VM) { $members.AddRange($VM) } }
    end {
        $body = New-GroupBody $Setting $members $Schedule $Retention
        $body.name = $Name
        if ($ReduceProtection) { $body.reduce_protection = $true }
        if ($PSCmdlet.ShouldProcess($Name, "Create a protection group with $($members.Count) listed VM(s)")) {
            (Invoke-Api POST '/groups' -Body $body).group | Add-OutriderType Group
        }
    }
}

function Set-OutriderGroup {
    <#
    .SYNOPSIS
    Changes a protection group. What is not given stays.
    .EXAMPLE
    Get-OutriderGroup gold | Set-OutriderGroup -AddVM web -Retention @{ weekly = 8 }
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [Parameter(Mandatory, Position = 0, ValueFromPipeline)] $Group,
        [object[]] $AddVM,
        [object[]] $RemoveVM,
        [string[]] $Schedule,
        [hashtable] $Retention,
        [hashtable] $Setting = @{},
        [switch] $ReduceProtection
    )
    process {
        $body = New-GroupBody $Setting $AddVM $Schedule $Retention
        if ($ReduceProtection) { $body.reduce_protection = $true }
        if ($RemoveVM) { $body.remove_vms = @($RemoveVM | ForEach-Object { Get-Key $_ vm }) }
        if (-not $PSCmdlet.ShouldProcess((Get-Key $Group name), "Change $(@($body.Keys) -join ', ')")) { return }
        try { (Invoke-Api PATCH (Get-GroupPath $Group) -Body $body).group | Add-OutriderType Group }
        catch { $PSCmdlet.WriteError($_) }
    }
}

function Remove-OutriderGroup {
    <#
    .SYNOPSIS
    Deletes a protection group. Its recovery points are kept unless DeletePoints is given.
    #>
    [CmdletBinding(SupportsShouldProcess, ConfirmImpact = 'High')]
    param([Parameter(Mandatory, Position = 0, ValueFromPipeline)] $Group, [switch] $DeletePoints)
    process {
        $points = if ($DeletePoints) { 'delete' } else { 'keep' }
        if (-not $PSCmdlet.ShouldProcess((Get-Key $Group name), "Delete the group, and $points its recovery points")) { return }
        try { $null = Invoke-Api DELETE (Get-GroupPath $Group) -Body @{ points = $points } } catch { $PSCmdlet.WriteError($_) }
    }
}

function Suspend-OutriderGroup {
    <#
    .SYNOPSIS
    Pauses the schedule of a protection group.
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param([Parameter(Mandatory, Position = 0, ValueFromPipeline)] $Group)
    process {
        if (-not $PSCmdlet.ShouldProcess((Get-Key $Group name), 'Pause the schedule')) { return }
        try { $null = Invoke-Api POST "$(Get-GroupPath $Group)/pause" -Body @{ paused = $true } } catch { $PSCmdlet.WriteError($_) }
    }
}

function Resume-OutriderGroup {
    <#
    .SYNOPSIS
    Resumes the schedule of a protection group.
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param([Parameter(Mandatory, Position = 0, ValueFromPipeline)] $Group)
    process {
        if (-not $PSCmdlet.ShouldProcess((Get-Key $Group name), 'Resume the schedule')) { return }
        try { $null = Invoke-Api POST "$(Get-GroupPath $Group)/pause" -Body @{ paused = $false } } catch { $PSCmdlet.WriteError($_) }
    }
}

function Get-GroupPath($Group) { '/groups/' + (Format-Segment (Get-Key $Group group_id)) }

function New-GroupBody([hashtable] $Setting, $VM, [string[]] $Schedule, [hashtable] $Retention) {
    $body = $Setting.Clone()
    if ($VM) { $body.add_vms = @($VM | ForEach-Object { Get-Key $_ vm }) }
    if ($Retention) { $body.keep = $Retention }
    if ($Schedule) {
        $body.schedule = if ($body.ContainsKey('schedule')) { $body.schedule.Clone() } else { @{} }
        $body.schedule.rules = $Schedule
    }
    $body
}
