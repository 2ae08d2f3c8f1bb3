@{
    RootModule           = 'Outrider.psm1'
    ModuleVersion        = '0.7.0'
    GUID                 = 'b6a0f1de-3c57-4e92-8d14-5f7a9c20e6b3'
    Author               = 'Outrider'
    Description          = 'Manages an Outrider backup fabric through its HTTP API.'
    PowerShellVersion    = '5.1'
    CompatiblePSEditions = 'Desktop', 'Core'
    FunctionsToExport    = @(
        'Connect-Outrider', 'Disconnect-Outrider', 'Invoke-OutriderApi'
        'Get-OutriderAlarm', 'Get-OutriderHost', 'Get-OutriderVM'
        'Get-OutriderGroup', 'New-OutriderGroup', 'Set-OutriderGroup', 'Remove-OutriderGroup'
        'Suspend-OutriderGroup', 'Resume-OutriderGroup'
        'Start-OutriderBackup', 'Get-OutriderJob', 'Wait-OutriderJob', 'Stop-OutriderJob'
        'Get-OutriderPoint', 'Lock-OutriderPoint', 'Protect-OutriderPoint', 'Unprotect-OutriderPoint'
        'Remove-OutriderPoint', 'Restore-OutriderVM', 'Start-OutriderRollback'
        'Get-OutriderStandby', 'Enable-OutriderStandby', 'Disable-OutriderStandby', 'Invoke-OutriderStandby'
    )
    CmdletsToExport      = @()
    AliasesToExport      = @()
    VariablesToExport    = @()
}
