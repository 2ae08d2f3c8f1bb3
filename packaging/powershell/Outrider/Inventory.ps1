# Alarms, hosts and VMs.

$script:PageSize = 1000

function Get-OutriderAlarm {
    <#
    .SYNOPSIS
    Gets the active alarms, each with what to do next.
    #>
    [CmdletBinding()]
    param()
    (Invoke-Api GET '/alarms').alarms | Add-OutriderType Alarm
}

function Get-OutriderHost {
    <#
    .SYNOPSIS
    Gets hypervisor hosts. Name takes wildcards.
    #>
    [CmdletBinding()]
    param([Parameter(Position = 0)] [SupportsWildcards()] [string] $Name = '*')
    (Invoke-Api GET '/hosts').hosts | Where-Object { $_.name -eq $Name -or $_.name -like $Name } | Add-OutriderType Host
}

function Get-OutriderVM {
    <#
    .SYNOPSIS
    Gets VMs with their protection. Name takes wildcards.
    .EXAMPLE
    Get-OutriderVM sql* -Group gold | Start-OutriderBackup -Wait
    #>
    [CmdletBinding()]
    param(
        [Parameter(Position = 0)] [SupportsWildcards()] [string] $Name = '*',
        [string] $Group,
        [string] $HostName,
        [string] $Condition
    )
    $query = @{ group = $Group; host = $HostName; condition = $Condition; limit = $script:PageSize; offset = 0 }
    # Read first: a command further down the pipeline may change which VMs match.
    $vms = do {
        $page = Invoke-Api GET '/vms' -Query $query
        $page.vms
        $query.offset += $script:PageSize
    } while ($query.offset -lt $page.total)
    $vms | Where-Object { $_ -and ($_.name -eq $Name -or $_.name -like $Name) } | Add-OutriderType VM
}
