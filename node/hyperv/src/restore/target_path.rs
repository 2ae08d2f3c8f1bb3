//! The paths that Hyper-V accepts for the files of a restored VM. Pure.

use std::path::Path;

use outrider_hypervisor::paths::server_of;

/// Longest path that Windows' own tools handle, in UTF-16 units.
const MAX_PATH: usize = 259;

/// Why Hyper-V cannot use this folder or file as the target of a restore; `None` if it can.
#[must_use]
pub(crate) fn obstacle(path: &Path) -> Option<String> {
    let text = path.display().to_string();
    if let Some(server) = server_of(&text)
        && server.parse::<std::net::IpAddr>().is_ok()
    {
        return Some(format!(
            "{text:?} names its file server by address: Hyper-V reaches a share by its server's name only; write \
             \\\\server\\share\\folder"
        ));
    }
    // Windows counts in UTF-16 units.
    let length = text.encode_utf16().count();
    (length > MAX_PATH).then(|| {
        format!(
            "{text:?} has {length} characters, Hyper-V's tools handle {MAX_PATH}: restore to a shorter folder \
             (--to)"
        )
    })
}

/// Requirements for a file server that a VM is restored to. Violations appear only when the VM
/// starts.
#[must_use]
pub(crate) fn warning(folder: &Path) -> Option<String> {
    let text = folder.display().to_string();
    server_of(&text).map(|server| {
        format!(
            "the VM lies on the file server {server:?}: the computer accounts of all hosts that may run it, and of their \
             cluster, need full control of {text:?}, in the share's rights as in the folder's"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Paths that Windows' own tools cannot handle. The length is counted as Windows does.
    #[test]
    fn a_target_is_shorter_than_260() {
        let of = |folder: &str, times: usize| format!(r"C:\vms\{}", folder.repeat(times));
        assert_eq!(obstacle(Path::new(&of("x", 252))), None);
        let reported = obstacle(Path::new(&of("x", 253))).expect("too long");
        assert!(reported.contains("260 characters") && reported.contains("--to"), "{reported}");
        assert!(obstacle(Path::new(&of("🐘", 127))).is_some(), "two units each");
        assert_eq!(obstacle(Path::new(&of("장", 252))), None);
    }

    #[test]
    fn a_file_server_is_named() {
        assert!(obstacle(Path::new(r"\\10.0.0.7\vms\web")).is_some_and(|t| t.contains("name")));
        for fine in
            [r"\\files\vms\web", r"C:\ClusterStorage\Volume1\web", r"\\?\C:\web", "/csv/web"]
        {
            assert_eq!(obstacle(Path::new(fine)), None, "{fine}");
        }
        assert!(warning(Path::new(r"\\files\vms")).is_some_and(|t| t.contains("\"files\"")));
        assert_eq!(warning(Path::new(r"C:\vms")), None);
    }
}
