//! What standard input is connected to.

/// Whether another program writes it. Its end then does not show whether that program has succeeded.
#[cfg(unix)]
#[must_use]
pub fn is_pipe() -> bool {
    use rustix::fs::{FileType, fstat};

    let kind = fstat(std::io::stdin()).map(|stat| FileType::from_raw_mode(stat.st_mode));
    matches!(kind, Ok(FileType::Fifo | FileType::Socket))
}

/// Whether another program writes it. Its end then does not show whether that program has succeeded.
#[cfg(windows)]
#[must_use]
#[expect(unsafe_code, reason = "a call of the Windows API")]
pub fn is_pipe() -> bool {
    use std::os::windows::io::AsRawHandle;

    use windows_sys::Win32::Storage::FileSystem::{FILE_TYPE_PIPE, GetFileType};

    // SAFETY: the call only inspects the handle, and accepts an invalid one.
    unsafe { GetFileType(std::io::stdin().as_raw_handle()) == FILE_TYPE_PIPE }
}
