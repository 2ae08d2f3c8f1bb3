# Imports, checks or exports guardian certificates. PKCS #12 travels as bytes on the standard streams,
# which no transcript records. Exit code 3: a certificate or its private key is missing.
# The script is one argument of a command line, so it has no double quotes.
$ErrorActionPreference = 'Stop'
$x509 = 'System.Security.Cryptography.X509Certificates'
$password = 'outrider'
$thumbprints = @($env:OUTRIDER_THUMBPRINTS.Split(',') | Select-Object -Unique)

# One certificate with its private key for each thumbprint, or fewer.
function Select-Wanted($certificates) {
    foreach ($thumbprint in $thumbprints) {
        $certificates | Where-Object { $_.Thumbprint -eq $thumbprint -and $_.HasPrivateKey } | Select-Object -First 1
    }
}

function Read-Pfx([byte[]] $pfx, $flags) {
    $certificates = New-Object ($x509 + '.X509Certificate2Collection')
    $certificates.Import($pfx, $password, [System.Security.Cryptography.X509Certificates.X509KeyStorageFlags] $flags)
    Select-Wanted $certificates
}

try {
    $location = [System.Security.Cryptography.X509Certificates.StoreLocation] $env:OUTRIDER_STORE_LOCATION
    $store = New-Object ($x509 + '.X509Store') 'Shielded VM Local Certificates', $location
    $store.Open('ReadWrite')
    if ($env:OUTRIDER_ACTION -eq 'import') {
        $buffer = New-Object System.IO.MemoryStream
        [Console]::OpenStandardInput().CopyTo($buffer)
        foreach ($certificate in Read-Pfx $buffer.ToArray() 'MachineKeySet, PersistKeySet, Exportable') {
            $store.Add($certificate)
        }
    }
    $found = @(Select-Wanted $store.Certificates)
    if ($found.Count -ne $thumbprints.Count) { exit 3 }
    if ($env:OUTRIDER_ACTION -eq 'export') {
        $certificates = New-Object ($x509 + '.X509Certificate2Collection')
        $found | ForEach-Object { [void] $certificates.Add($_) }
        $pfx = $certificates.Export([System.Security.Cryptography.X509Certificates.X509ContentType]::Pfx, $password)
        # A key that is not exportable may be left out without an error.
        $exported = @(Read-Pfx $pfx 'MachineKeySet')
        $exported | ForEach-Object { $_.Reset() }
        if ($exported.Count -ne $thumbprints.Count) { throw 'a private key is not exportable' }
        $output = [Console]::OpenStandardOutput()
        $output.Write($pfx, 0, $pfx.Length)
        $output.Flush()
    }
    exit 0
} catch {
    [Console]::Error.Write($_.Exception.Message)
    exit 1
}
