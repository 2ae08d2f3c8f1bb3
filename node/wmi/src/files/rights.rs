//! File permissions for the accounts of virtual machines.
//!
//! Every VM runs under its own account. The account's security id follows from the VM's GUID:
//! `S-1-5-83-1-`, then the GUID's 16 bytes in Windows' memory order as four little-endian numbers.
//! The id is used instead of the account's name, which exists only as long as the VM does. This is
//! not verified on a real host; `icacls FOLDER` should show the entry as "NT VIRTUAL MACHINE\GUID".

use std::io;
use std::path::Path;

use uuid::Uuid;

/// The security id of a VM's account.
fn account(vm: Uuid) -> String {
    let bytes = vm.to_bytes_le();
    let (words, _) = bytes.as_chunks::<4>();
    let parts: Vec<String> = words.iter().map(|w| u32::from_le_bytes(*w).to_string()).collect();
    format!("S-1-5-83-1-{}", parts.join("-"))
}

/// Grants full control of a file, or of a folder with its current and future content.
pub(super) fn grant(vm: Uuid, path: &Path) -> io::Result<()> {
    if path.is_file() {
        // With `/T`, the name would match the files of that name in all subfolders.
        return icacls(path, &["/grant", &format!("*{}:F", account(vm))]);
    }
    icacls(path, &["/grant", &format!("*{}:(OI)(CI)F", account(vm)), "/T"])
}

/// Removes all explicit entries, including those that Hyper-V has added.
pub(super) fn reset(folder: &Path) -> io::Result<()> {
    icacls(folder, &["/reset", "/T"])
}

fn icacls(folder: &Path, action: &[&str]) -> io::Result<()> {
    // Only Windows has accounts for virtual machines.
    if !cfg!(windows) {
        return Ok(());
    }
    let system = std::env::var_os("SystemRoot").unwrap_or_else(|| r"C:\Windows".into());
    let output = std::process::Command::new(Path::new(&system).join(r"System32\icacls.exe"))
        .arg(folder)
        .args(action)
        .arg("/Q")
        .stdin(std::process::Stdio::null())
        .output()?;
    if output.status.success() {
        return Ok(());
    }
    let said = if output.stderr.is_empty() { output.stdout } else { output.stderr };
    Err(io::Error::other(format!("icacls: {}", String::from_utf8_lossy(&said).trim())))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_account_follows_from_the_guid() {
        let vm = "00112233-4455-6677-8899-AABBCCDDEEFF".parse().expect("a GUID");
        // In memory: 33 22 11 00 | 55 44 77 66 | 88 99 AA BB | CC DD EE FF.
        let expected = format!(
            "S-1-5-83-1-{}-{}-{}-{}",
            0x0011_2233_u32, 0x6677_4455_u32, 0xBBAA_9988_u32, 0xFFEE_DDCC_u32
        );
        assert_eq!(super::account(vm), expected);
    }
}
