# Windows PowerShell 5.1 must load these files: ASCII only, and no syntax of PowerShell 7.
Set-StrictMode -Version 3.0

foreach ($part in 'Connection', 'Inventory', 'Groups', 'Jobs', 'Points', 'Standbys') {
    . (Join-Path $PSScriptRoot "$part.ps1")
}

# Columns of each type. Every other key of the API is a property, too.
$columns = @{
    Alarm   = 'code', 'object', 'what', 'next'
    Host    = 'name', 'realm', 'state', 'version'
    VM      = 'name', 'host', 'group_name', 'condition'
    Group   = 'name', 'next_run', 'paused_by'
    Job     = 'vm_name', 'type', 'state', 'job_id'
    Point   = 'vm_name', 'taken', 'consistency', 'point_id'
    Standby = 'name', 'host', 'state', 'problem'
}
foreach ($type in $columns.Keys) {
    Update-TypeData -TypeName "Outrider.$type" -DefaultDisplayPropertySet $columns[$type] -Force
}
