//! Reads a file of a folder target around its bad sectors.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use outrider_process::io::fs::FsError;

use crate::OffsiteError;

/// `ERROR_CRC` and `EIO`.
const BAD_SECTOR: i32 = if cfg!(windows) { 23 } else { 5 };
/// The page cache fails no smaller range.
const BLOCK_BYTES: u64 = 4096;
/// A disk retries each bad sector for seconds. After this many failures, no range is split further.
const MAX_FAILED_READS: usize = 256;

pub(crate) fn is_bad_sector(error: &OffsiteError) -> bool {
    matches!(
        error,
        OffsiteError::File(FsError::Io { source, .. }) if source.raw_os_error() == Some(BAD_SECTOR)
    )
}

/// The content of an object, with zeros where it cannot be read. `None` if nothing can.
pub(crate) async fn read_around<Read>(size: u64, read: impl Fn(Range<u64>) -> Read) -> Option<Bytes>
where
    Read: Future<Output = Result<Option<Bytes>, OffsiteError>>,
{
    let mut content = None;
    let mut failed_reads = 0;
    // The largest first, so that one destroyed area does not use up all attempts.
    let mut open_ranges = VecDeque::new();
    open_ranges.push_back(0..size);

    while let Some(Range { start, end }) = open_ranges.pop_front() {
        let blocks = (end - start).div_ceil(BLOCK_BYTES);
        match read(start..end).await {
            Ok(Some(part)) if part.len() as u64 == end - start => {
                let content = content.get_or_insert_with(|| vec![0; size as usize]);
                content[start as usize..end as usize].copy_from_slice(&part);
            }
            Err(error) if is_bad_sector(&error) => {
                failed_reads += 1;
                if blocks > 1 && failed_reads < MAX_FAILED_READS {
                    let middle = start + blocks / 2 * BLOCK_BYTES;
                    open_ranges.extend([start..middle, middle..end]);
                }
            }
            Ok(_) | Err(_) => break,
        }
    }
    content.map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::path::Path;

    use super::*;

    const SIZE: u64 = 100 * BLOCK_BYTES + 7;

    async fn read_with_bad_bytes(bad: Range<u64>) -> Option<Bytes> {
        let read = |range: Range<u64>| {
            std::future::ready(if range.start < bad.end && bad.start < range.end {
                let error = io::Error::from_raw_os_error(BAD_SECTOR);
                Err(FsError::io("read", Path::new("pack"))(error).into())
            } else {
                Ok(Some(range.map(|_| 1).collect()))
            })
        };
        read_around(SIZE, read).await
    }

    #[tokio::test]
    async fn a_bad_sector_costs_only_its_block() {
        for bad in [0, 37 * BLOCK_BYTES + 512, SIZE - 1] {
            let expected = (0..SIZE).map(|at| u8::from(at / BLOCK_BYTES != bad / BLOCK_BYTES));
            let content = read_with_bad_bytes(bad..bad + 1).await.unwrap();
            assert!(content.into_iter().eq(expected), "{bad}");
        }
        assert_eq!(read_with_bad_bytes(0..SIZE).await, None);
    }
}
