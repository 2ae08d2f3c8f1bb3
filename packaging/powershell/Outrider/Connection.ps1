# The connection to a coordinator, and the calls that all other commands use.

$script:Connection = $null
$script:Epoch = [DateTimeOffset]::FromUnixTimeMilliseconds(0)

function Connect-Outrider {
    <#
    .SYNOPSIS
    Connects this session to a coordinator's HTTP API.
    .PARAMETER Server
    The address of the console, such as https://c1.example:9800.
    .PARAMETER Token
    An API token from `outrider user token create`. Without it, OUTRIDER_API_TOKEN is used.
    .PARAMETER CaFile
    The fabric's ca.pem, if the console has no certificate that this machine trusts.
    .EXAMPLE
    Connect-Outrider https://c1.example:9800 -Token (Read-Host -AsSecureString) -CaFile .\ca.pem
    #>
    [CmdletBinding()]
    param(
        [Parameter(Mandatory, Position = 0)] [ValidatePattern('^https://')] [string] $Server,
        [securestring] $Token,
        [string] $CaFile
    )
    if (-not $Token) {
        if (-not $env:OUTRIDER_API_TOKEN) { throw 'Give -Token, or set OUTRIDER_API_TOKEN; `outrider user token create NAME` makes one.' }
        $Token = ([Net.NetworkCredential]::new('', $env:OUTRIDER_API_TOKEN)).SecurePassword
    }
    $trust = $null
    if ($CaFile) {
        if (-not ('Outrider.FabricTrust' -as [type])) { Add-Type -Path (Join-Path $PSScriptRoot 'FabricTrust.cs') }
        $file = (Resolve-Path -LiteralPath $CaFile -ErrorAction Stop).ProviderPath
        $trust = [Outrider.FabricTrust]::Of([Security.Cryptography.X509Certificates.X509Certificate2]::new($file))
    }
    if ($PSVersionTable.PSEdition -eq 'Desktop' -and [int][Net.ServicePointManager]::SecurityProtocol -ne 0) {
        # Windows Server 2016 offers only older protocols by default.
        [Net.ServicePointManager]::SecurityProtocol = [Net.ServicePointManager]::SecurityProtocol -bor 'Tls12'
    }
    $previous = $script:Connection
    $script:Connection = @{ Base = $Server.TrimEnd('/') + '/api/v1'; Token = $Token; Trust = $trust }
    try { $null = Invoke-Api GET '/hosts' }
    catch {
        $script:Connection = $previous
        $PSCmdlet.ThrowTerminatingError($_)
    }
}

function Disconnect-Outrider {
    <#
    .SYNOPSIS
    Forgets the server and the token.
    #>
    [CmdletBinding()]
    param()
    $script:Connection = $null
}

function Invoke-OutriderApi {
    <#
    .SYNOPSIS
    Makes any call of the HTTP API.
    .EXAMPLE
    Invoke-OutriderApi GET /report -Query @{ days = 30 }
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param(
        [Parameter(Mandatory, Position = 0)] [ValidateSet('GET', 'POST', 'PUT', 'PATCH', 'DELETE')] [string] $Method,
        [Parameter(Mandatory, Position = 1)] [ValidatePattern('^/')] [string] $Path,
        [hashtable] $Body,
        [hashtable] $Query
    )
    if ($Method -eq 'GET' -or $PSCmdlet.ShouldProcess($Path, $Method)) {
        try { Invoke-Api $Method $Path -Body $Body -Query $Query } catch { $PSCmdlet.WriteError($_) }
    }
}

# Returns the parsed answer. A refusal is thrown with its remedy, and with its code as the error id.
function Invoke-Api([string] $Method, [string] $Path, [hashtable] $Body, [hashtable] $Query, [switch] $FromLeader) {
    if (-not $script:Connection) { throw 'Not connected; run Connect-Outrider first.' }
    $uri = $script:Connection.Base + $Path
    if ($Query) {
        $pairs = foreach ($key in $Query.Keys) { if ("$($Query[$key])") { "$key=" + (Format-Segment $Query[$key]) } }
        if ($pairs) { $uri += '?' + ($pairs -join '&') }
    }
    $request = [Net.HttpWebRequest]::Create($uri)
    $request.Method = $Method.ToUpperInvariant()
    $request.AllowAutoRedirect = $false
    $request.Headers['Authorization'] = 'Bearer ' + [Net.NetworkCredential]::new('', $script:Connection.Token).Password
    if ($script:Connection.Trust) {
        $request.ServerCertificateValidationCallback = $script:Connection.Trust
        # A connection that was checked against one CA must not serve a request that trusts another.
        $request.KeepAlive = $false
    }
    try {
        if ($request.Method -ne 'GET') {
            if (-not $Body) { $Body = @{} }
            $bytes = [Text.Encoding]::UTF8.GetBytes((ConvertTo-Json $Body -Depth 10 -Compress))
            $request.ContentType = 'application/json'
            $stream = $request.GetRequestStream()
            try { $stream.Write($bytes, 0, $bytes.Length) } finally { $stream.Dispose() }
        }
        $response = $request.GetResponse()
    }
    catch [Net.WebException] {
        $failure = $_.Exception
        while ($failure -isnot [Net.WebException]) { $failure = $failure.InnerException }
        $response = $failure.Response
        if (-not $response) {
            throw (New-Failure 'Unreachable' "Cannot reach ${uri}: $($failure.GetBaseException().Message) Check the address; for the coordinator's own certificate, give Connect-Outrider -CaFile." $uri)
        }
    }
    try {
        $text = [IO.StreamReader]::new($response.GetResponseStream(), [Text.Encoding]::UTF8).ReadToEnd()
        $status, $isJson = [int]$response.StatusCode, ($response.ContentType -like 'application/json*')
        $stale = $response.Headers['x-outrider-stale-since']
    }
    finally { $response.Dispose() }
    if ($stale -and $FromLeader) { throw (New-Failure 'OUT-C-0002' 'No coordinator leads.' $uri) }
    if ($stale) { Write-Warning "No coordinator leads; this answer may be out of date since $(ConvertFrom-UnixTime $stale)." }
    $answer = if ($isJson) { ConvertFrom-Json $text } else { $text }
    if ($status -lt 300) { return $answer }
    if (-not $isJson) { throw (New-Failure "Http$status" "$uri answered with status $status." $uri) }
    $refusal = @{ code = "Http$status"; message = ''; hint = '' }
    foreach ($field in $answer.error.PSObject.Properties) { if ($field.Value) { $refusal[$field.Name] = $field.Value } }
    throw (New-Failure $refusal.code "$($refusal.message) $($refusal.hint)".Trim() $uri)
}

# As long as the command line waits for a leader.
$script:OutageTimeout = [timespan]::FromMinutes(10)

# Asks about work that goes on in the fabric, and outlasts an election or a restart. Lookup is the command that shows the work.
function Get-WorkState([string] $Path, [string] $Lookup, [timespan] $TimeLeft = [timespan]::MaxValue) {
    $outage = [Diagnostics.Stopwatch]::StartNew()
    $isAnnounced = $false
    while ($true) {
        try { return Invoke-Api GET $Path -FromLeader }
        catch {
            $isOutage = $_.FullyQualifiedErrorId -match '^(Unreachable|OUT-C-000[12]|Http50[234])' -or $_.Exception.GetBaseException() -is [IO.IOException]
            if (-not $isOutage) { throw }
            $cause = $_.Exception.Message
        }
        if ($outage.Elapsed -ge $script:OutageTimeout -or $outage.Elapsed -ge $TimeLeft) {
            throw (New-Failure 'OutcomeUnknown' "The outcome is unknown. $cause When a coordinator leads again, look it up with $Lookup." $Path)
        }
        if (-not $isAnnounced) { Write-Warning 'Waiting: no leading coordinator answers.' }
        $isAnnounced = $true
        Start-Sleep -Milliseconds $script:PollIntervalMs
    }
}

function New-Failure([string] $Id, [string] $Message, $Target) {
    [Management.Automation.ErrorRecord]::new([InvalidOperationException]::new($Message), $Id, 'InvalidOperation', $Target)
}

# Names stay text in a path or a query.
function Format-Segment([string] $Text) { [Uri]::EscapeDataString($Text) }

function ConvertFrom-UnixTime([long] $Milliseconds) {
    if ($Milliseconds) { $script:Epoch.AddMilliseconds($Milliseconds).LocalDateTime }
}

# Gives each object a type, and a DateTime `x` beside each `x_unix_ms`.
filter Add-OutriderType([string] $Type) {
    foreach ($field in @($_.PSObject.Properties) | Where-Object Name -Like '*_unix_ms') {
        Add-Member -InputObject $_ ($field.Name -replace '_unix_ms$') (ConvertFrom-UnixTime $field.Value) -Force
    }
    $_.PSObject.TypeNames.Insert(0, "Outrider.$Type")
    $_
}

# Objects of this module are named by an id, which survives a rename; anything else by its text.
function Get-Key($Object, [string] $Property) {
    if ($Object.PSObject.Properties[$Property]) { $Object.$Property } else { "$Object" }
}
