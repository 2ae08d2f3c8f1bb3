//! Keeps a recovery by hand from writing into the tablespaces of another server. The log names them
//! by absolute paths, which lead to production's files if both run on one machine.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use outrider_postgres::WalScanner;

const BUFFER_BYTES: usize = 1 << 20;

/// A folder in which this WAL segment creates a tablespace, and that has files which are not those
/// of the server in `data_folder`. Blocks.
///
/// # Errors
/// The segment cannot be read.
pub fn foreign_tablespace(segment: &Path, data_folder: &Path) -> io::Result<Option<PathBuf>> {
    let mut file = File::open(segment)?;
    let mut log = WalScanner::default();
    let mut buffer = vec![0; BUFFER_BYTES];
    while let len @ 1.. = file.read(&mut buffer)? {
        log.feed(&buffer[..len]);
    }

    // A recovery that is started again replays what it has created itself.
    let links = std::fs::read_dir(data_folder.join("pg_tblspc")).into_iter().flatten().flatten();
    let own_folders = Vec::from_iter(links.filter_map(|link| link.path().read_link().ok()));

    let has_files = |folder: &PathBuf| folder.read_dir().is_ok_and(|mut all| all.next().is_some());
    let mut folders = log.tablespaces.into_iter().map(|(_, path)| PathBuf::from(path));
    Ok(folders.find(|folder| has_files(folder) && !own_folders.contains(folder)))
}
