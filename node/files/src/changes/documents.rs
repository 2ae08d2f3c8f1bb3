//! Tells people's files from those that systems and programs remove as a matter of course, and says
//! which folders may be shares. Pure, and by names alone.

/// Folders at the root of a volume that belong to the operating system or to programs.
const SYSTEM_FOLDERS: &str = "bin boot etc lib lib32 lib64 opt perflogs programdata recovery run \
                              sbin snap usr var windows windows.old";
/// Folders at any depth whose files come and go.
const TRANSIENT_FOLDERS: &str = "__pycache__ appdata cache caches crash downloads dump dumps log \
                                 logfiles logs node_modules pg_wal queue sessions site-packages \
                                 spool temp tmp";
/// Extensions of temporary files, logs, dumps and programs. They count in any place, as in `a.log.2.gz`.
const TRANSIENT_EXTENSIONS: &str = "bak cab class deb dll dmp dump etl evtx exe jar ko log msi msp \
                                    msu mui old pyc rpm so sql swp sys temp tmp trc trn";
/// Each folder in one of these is a share, however small.
const PARENTS_OF_SHARES: &str = "exports freigaben samba shares srv";
/// Deeper folders are parts of a share.
const MAX_SHARE_DEPTH: usize = 3;

/// The folders that contain a document and may be a share, as their paths, from the volume's root
/// down. Empty if the file is no document. `names` is its path on the volume, in lower case.
pub(super) fn folders_of(names: &[String]) -> Vec<&[String]> {
    let Some((name, folders)) = names.split_last() else { return Vec::new() };
    // Btrfs has the system in a subvolume.
    let is_subvolume = |first: &String| first.starts_with('@') || first == "root";
    let subvolumes = usize::from(folders.first().is_some_and(is_subvolume));

    let is_transient =
        |folder: &String| folder.starts_with(['.', '$']) || is_in(TRANSIENT_FOLDERS, folder);
    if is_system_folder(&folders[subvolumes..])
        || folders.iter().any(is_transient)
        || is_transient_file(name)
    {
        return Vec::new();
    }

    let candidates = folders.iter().take(subvolumes + MAX_SHARE_DEPTH);
    let depth = candidates.take_while(|folder| !is_numbered(folder)).count();
    (0..=depth).map(|depth| &folders[..depth]).collect()
}

pub(super) fn is_named_share(folder: &[String]) -> bool {
    matches!(folder, [.., parent, _] if is_in(PARENTS_OF_SHARES, parent))
}

/// What people delete in a file manager goes there first.
pub(super) fn is_in_recycle_bin(names: &[String]) -> bool {
    let is_bin = |name: &String| {
        name.starts_with(".trash") || is_in("$recycle.bin .recycle #recycle recycler", name)
    };
    names.iter().any(is_bin)
}

fn is_system_folder(folders: &[String]) -> bool {
    match folders {
        [] => false,
        [var, data, ..] if var == "var" && is_in("mail samba vmail www", data) => false,
        [first, ..] => {
            is_in(SYSTEM_FOLDERS, first)
                || first.starts_with("program files")
                || first == "system volume information"
        }
    }
}

fn is_transient_file(name: &str) -> bool {
    name.starts_with(['~', '.', '$'])
        || name.ends_with('~')
        || name
            .split(['.', '-'])
            .skip(1)
            .any(|part| is_in(TRANSIENT_EXTENSIONS, part) && name.contains(&format!(".{part}")))
}

/// A folder for a date or a version goes when its time is over, and others take its place.
fn is_numbered(folder: &str) -> bool {
    let digits = folder.chars().filter(char::is_ascii_digit).count();
    digits >= 6 || digits > folder.chars().filter(|c| c.is_alphabetic()).count()
}

fn is_in(list: &str, name: &str) -> bool {
    list.split(' ').any(|known| known == name)
}

#[cfg(test)]
mod tests {
    use super::folders_of;

    #[test]
    fn only_documents_count_and_only_for_folders_that_may_be_shares() {
        for (path, deepest) in [
            ("a.txt", Some("")),
            ("shares/finance/q1/march/a.xls", Some("shares/finance/q1")),
            ("shares/finance/travel-log.xls", Some("shares/finance")),
            ("exports/2027-01-08/a.csv", Some("exports")),
            ("var/www/site/a.html", Some("var/www/site")),
            ("@home/ann/a.odt", Some("@home/ann")),
            ("@/usr/share/doc/a.txt", None),
            ("windows/winsxs/a.manifest", None),
            ("program files (x86)/erp/a.xml", None),
            ("system volume information/dedup/chunkstore/a.ccc", None),
            ("shares/finance/temp/a.xls", None),
            ("shares/finance/~$a.xlsx", None),
            ("erp/a.log.2.gz", None),
            ("erp/a.log-20270108", None),
            ("erp/monday.sql.gz", None),
        ] {
            let names = Vec::from_iter(path.split('/').map(str::to_owned));
            let found = folders_of(&names).last().map(|folder| folder.join("/"));
            assert_eq!(found.as_deref(), deepest, "{path}");
        }
    }
}
