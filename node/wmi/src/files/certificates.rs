//! The store "Shielded VM Local Certificates", which has the keys that open virtual TPMs. WMI exports
//! only their public parts, so Windows PowerShell does the work.

use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use serde::{Deserialize, Serialize};

const SCRIPT: &str = include_str!("certificates.ps1");
/// The script's exit code when a certificate or its private key is missing.
const MISSING: i32 = 3;

/// What to do with some certificates of the store.
#[derive(Clone, Serialize, Deserialize)]
pub enum CertificateAction {
    /// Only see whether they are there.
    Check,
    /// Return them with their private keys, as PKCS #12.
    Export,
    /// Add them from such an export.
    Import(Vec<u8>),
}

impl CertificateAction {
    fn name(&self) -> &'static str {
        match self {
            Self::Check => "check",
            Self::Export => "export",
            Self::Import(_) => "import",
        }
    }
}

impl std::fmt::Debug for CertificateAction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

pub(super) fn of_machine(
    thumbprints: &[String],
    action: &CertificateAction,
) -> io::Result<Option<Vec<u8>>> {
    let system = std::env::var_os("SystemRoot").unwrap_or_else(|| r"C:\Windows".into());
    let shell = Path::new(&system).join(r"System32\WindowsPowerShell\v1.0\powershell.exe");
    run(Command::new(shell).env("OUTRIDER_STORE_LOCATION", "LocalMachine"), thumbprints, action)
}

fn run(
    shell: &mut Command,
    thumbprints: &[String],
    action: &CertificateAction,
) -> io::Result<Option<Vec<u8>>> {
    let mut child = shell
        .args(["-NoProfile", "-NonInteractive", "-InputFormat", "None", "-Command", SCRIPT])
        .env("OUTRIDER_ACTION", action.name())
        .env("OUTRIDER_THUMBPRINTS", thumbprints.join(","))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    if let (Some(mut input), CertificateAction::Import(pfx)) = (child.stdin.take(), action) {
        // If the script has ended early, its own message says why.
        let _ = input.write_all(pfx);
    }
    let output = child.wait_with_output()?;
    match output.status.code() {
        Some(0) => Ok(Some(output.stdout)),
        Some(MISSING) => Ok(None),
        _ => Err(io::Error::other(format!(
            "PowerShell: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        ))),
    }
}

/// On Linux, .NET keeps the stores of a user below `HOME`, so a folder stands for a host.
#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    /// Writes two new certificates to `guardian.pfx`, and prints their thumbprints.
    const CREATE: &str = "
        using namespace System.Security.Cryptography
        $all = [X509Certificates.X509Certificate2Collection]::new()
        foreach ($name in 'CN=signing', 'CN=encryption') {
            $request = [X509Certificates.CertificateRequest]::new($name, [RSA]::Create(2048), 'SHA256', [RSASignaturePadding]::Pkcs1)
            [void] $all.Add($request.CreateSelfSigned([DateTime]::Now, [DateTime]::Now.AddDays(1)))
        }
        [IO.File]::WriteAllBytes($env:HOME + '/guardian.pfx', $all.Export('Pfx', 'outrider'))
        $all.Thumbprint";

    #[test]
    fn certificates_move_between_stores_with_their_private_keys() {
        assert!(!SCRIPT.contains('"'));
        let Some(pwsh) = outrider_prerequisites::cached("powershell/bin/pwsh") else { return };
        let [lost, new] = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
        let shell = |host: &Path| {
            let mut shell = Command::new(&pwsh);
            shell
                .env("HOME", host)
                .env_remove("XDG_DATA_HOME")
                .env("OUTRIDER_STORE_LOCATION", "CurrentUser");
            shell.env("POWERSHELL_TELEMETRY_OPTOUT", "1").env("POWERSHELL_UPDATECHECK", "Off");
            shell
        };
        let made =
            shell(lost.path()).args(["-NoProfile", "-Command", CREATE]).output().expect("it runs");
        let both: Vec<String> =
            String::from_utf8_lossy(&made.stdout).lines().map(Into::into).collect();
        assert_eq!(both.len(), 2, "{made:?}");
        let on = |host: &Path, action| run(&mut shell(host), &both, &action);
        let pfx = std::fs::read(lost.path().join("guardian.pfx")).expect("written");
        assert_eq!(
            on(lost.path(), CertificateAction::Import(pfx)).expect("imported"),
            Some(Vec::new())
        );
        let kept =
            on(lost.path(), CertificateAction::Export).expect("exported").expect("both are there");

        assert_eq!(on(new.path(), CertificateAction::Check).expect("checked"), None);
        on(new.path(), CertificateAction::Import(b"not PKCS #12".to_vec())).expect_err("refused");
        assert!(on(new.path(), CertificateAction::Import(kept)).expect("imported").is_some());
    }
}
