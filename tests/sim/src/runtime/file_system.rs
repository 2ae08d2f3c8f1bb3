//! Replaces the calls of the C library in which a real file system differs from the simulated hosts'.

#![expect(unsafe_code, reason = "defines and calls functions of the C library")]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use libc::{c_char, c_int, c_uint};

use super::system::{FIRST_DATE, IS_SIMULATED, library_syscall};

thread_local! {
    /// The simulated number of each file, by its real inode and creation time.
    static FILE_NUMBERS: RefCell<BTreeMap<(u64, i64, u32), u64>> = RefCell::default();
}

/// Numbers files in the order in which a run meets them. Recovery points record which file they were
/// made from, and its real inode and creation time would differ from run to run.
#[unsafe(no_mangle)]
unsafe extern "C" fn statx(
    folder: c_int,
    path: *const c_char,
    flags: c_int,
    mask: c_uint,
    status: *mut libc::statx,
) -> c_int {
    // SAFETY: these are the caller's arguments.
    let result = unsafe { library_syscall()(libc::SYS_statx, folder, path, flags, mask, status) };
    if result != 0 || !IS_SIMULATED.load(Relaxed) {
        return result as c_int;
    }

    // SAFETY: the kernel has just filled it.
    let status = unsafe { &mut *status };
    let file = (status.stx_ino, status.stx_btime.tv_sec, status.stx_btime.tv_nsec);
    status.stx_ino = FILE_NUMBERS.with_borrow_mut(|numbers| {
        let next_number = numbers.len() as u64 + 1;
        *numbers.entry(file).or_insert(next_number)
    });

    status.stx_mask |= libc::STATX_BTIME;
    status.stx_btime.tv_sec = FIRST_DATE.cast_signed();
    status.stx_btime.tv_nsec = 0;
    0
}

/// Removes a link to a folder whatever that holds, as `RemoveDirectoryW` removes a junction.
#[unsafe(no_mangle)]
unsafe extern "C" fn rmdir(path: *const c_char) -> c_int {
    // SAFETY: the caller passes a string that ends with a zero.
    let name = OsStr::from_bytes(unsafe { CStr::from_ptr(path) }.to_bytes());
    let is_junction = IS_SIMULATED.load(Relaxed) && Path::new(name).is_symlink();

    let flags = if is_junction { 0 } else { libc::AT_REMOVEDIR };
    // SAFETY: as above.
    unsafe { libc::unlinkat(libc::AT_FDCWD, path, flags) }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use crate::runtime::run;

    #[test]
    fn a_file_has_the_same_identity_in_each_run_and_keeps_it_when_it_is_renamed() {
        let identities = || async {
            let identity = |name: &str| {
                let file = std::fs::metadata(name).unwrap();
                (file.ino(), file.created().unwrap())
            };
            std::fs::write("first", "").unwrap();
            let first = identity("first");
            std::fs::rename("first", "renamed").unwrap();
            std::fs::write("first", "").unwrap();
            [first, identity("renamed"), identity("first")]
        };

        let [first, renamed, successor] = run(1, identities).unwrap();
        assert_eq!(first, renamed);
        assert_ne!(first, successor);
        assert_eq!(run(1, identities), Ok([first, renamed, successor]));
    }

    #[test]
    fn a_full_junction_can_be_removed_and_a_full_folder_cannot() {
        let removals = run(1, || async {
            std::fs::create_dir_all("folder/content").unwrap();
            symlink("folder", "junction").unwrap();
            ["junction", "folder"].map(|name| std::fs::remove_dir(name).is_ok())
        });

        assert_eq!(removals, Ok([true, false]));
    }
}
