//! Compares paths as Windows does: without regard to case or to the kind of slash. On other systems
//! this may take two paths for one.

use std::path::Path;

use outrider_proto::windows_names::WindowsPath;

/// Whether both paths name the same file.
pub fn is_same(a: &Path, b: &Path) -> bool {
    WindowsPath::new(a) == WindowsPath::new(b)
}

/// Whether `path` is `folder`, or certainly inside it.
pub fn is_within(path: &Path, folder: &Path) -> bool {
    WindowsPath::new(path).is_within(&WindowsPath::new(folder))
}

/// Whether Hyper-V has made this disk file for a checkpoint.
#[must_use]
pub fn is_checkpoint_file(file: &Path) -> bool {
    let extension = file.extension().unwrap_or_default();

    extension.eq_ignore_ascii_case("avhdx") || extension.eq_ignore_ascii_case("avhd")
}

/// The server of a UNC path.
#[must_use]
pub fn server_of(path: &str) -> Option<&str> {
    let rest = path.strip_prefix(r"\\?\UNC\").or_else(|| path.strip_prefix(r"\\"))?;
    rest.split('\\').next().filter(|s| !s.is_empty() && *s != "?" && *s != ".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_below_a_folder_are_within_it() {
        let table = [
            ("/csv/Volume1/web", true),
            (r"\csv\volume1\a\web", true),
            ("/csv/Volume10/web", false),
            ("/csv/Volume1/../../local/web", false),
        ];
        for (path, expected) in table {
            assert_eq!(is_within(Path::new(path), Path::new("/csv/Volume1")), expected, "{path}");
        }
    }

    #[test]
    fn a_file_is_the_same_however_it_is_spelt() {
        let same = |a: &str, b: &str| is_same(Path::new(a), Path::new(b));
        assert!(same(r"C:\ClusterStorage\Volume1\Os.VHDX", r"c:\clusterstorage/volume1\os.vhdx"));
        assert!(same(r"\\?\C:\VMs\os.vhdx", r"c:\vms\os.vhdx"));
        assert!(same(r"\\?\UNC\Files\VMs\os.vhdx", r"\\files\vms\os.vhdx"));
        assert!(!same(r"C:\ClusterStorage\Volume1\os.vhdx", r"C:\ClusterStorage\Volume2\os.vhdx"));
    }
}
