//! Keeps a copy of a VM apart from the original that runs beside it. Pure.
//!
//! A command line names more than images: management sockets, consoles, files with the guest's
//! memory, folders that the guest shares with its host. A QEMU takes over a socket that another one
//! listens at, and maps a memory file that another one has mapped. So the copy gets its own, and is
//! refused where it would use what serves the original.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::definition::options::{Options, last};
use crate::definition::{VmDefinition, bare};

/// Options whose value describes a character device in the short form, such as `unix:PATH,server=on`.
const SHORT_CHARDEV_OPTIONS: [&str; 7] =
    ["-serial", "-parallel", "-monitor", "-qmp", "-qmp-pretty", "-debugcon", "-gdb"];
/// Longest path of a socket, in bytes.
const MAX_SOCKET_PATH: usize = 107;
/// Number of further displays that a copy tries.
const MAX_EXTRA_DISPLAYS: u32 = 100;

/// How a QEMU uses a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PathUsage {
    /// Listens at it.
    Binds,
    /// Writes a log or a console to it.
    Writes,
    /// Has the guest's memory in it.
    Memory,
    /// Lets the guest write below it.
    Shares,
    /// Talks to whatever serves it.
    Asks,
}

/// A path in the value of an option.
#[derive(Debug)]
struct OptionPath {
    how: PathUsage,
    /// Its place among the pairs of the value.
    at: usize,
    /// What precedes it, if the path is in the key.
    prefix: Option<&'static str>,
    path: String,
}

/// Gives the command line of a copy its own sockets and files wherever it names those of the
/// original. `folder` is the copy's folder. Returns one sentence for each kind of difference.
///
/// # Errors
/// A sentence that explains what the copy would take from the original.
pub(crate) fn separate(
    argv: &mut [String],
    original: &VmDefinition,
    folder: &Path,
    is_folder: impl Fn(&Path) -> bool,
) -> Result<Vec<String>, String> {
    let cwd = &original.cwd;
    let theirs: BTreeSet<PathBuf> = original
        .argv
        .windows(2)
        .flat_map(|pair| named(bare(&pair[0]), &parsed(bare(&pair[0]), &pair[1])))
        .map(|named| cwd.join(named.path))
        .collect();
    let (mut taken, mut moved, mut notes) = (BTreeSet::new(), Vec::new(), Vec::new());
    for at in 1..argv.len() {
        let option = bare(&argv[at - 1]).to_owned();
        if let Some(display) = next_display(&option, &argv[at]) {
            argv[at] = display;
            continue;
        }
        let mut options = parsed(&option, &argv[at]);
        let mut changed = false;
        for found in named(&option, &options) {
            let path = cwd.join(&found.path);
            // Nothing is kept in `/dev/null` and its like.
            let is_kept = found.how != PathUsage::Writes || !path.starts_with("/dev");
            if !theirs.contains(&path) || !is_kept {
                continue;
            }
            let shown = path.display();
            let own = match found.how {
                PathUsage::Asks => {
                    return Err(format!(
                        "its command line uses {shown} ({option} {}), which serves the original: a clone would disturb it. Restore the VM \
                         in its own place (--keep-guid, with --overwrite if it still exists), or export its disks",
                        argv[at]
                    ));
                }
                PathUsage::Shares => {
                    options.pairs.push(("readonly".into(), "on".into()));
                    notes.push(format!(
                        "the guest may only read {shown}, which the original shares with its host"
                    ));
                    changed = true;
                    continue;
                }
                // In a folder, QEMU makes a file without a name.
                PathUsage::Memory if is_folder(&path) => continue,
                PathUsage::Memory => path.parent().unwrap_or(folder).to_owned(),
                PathUsage::Binds | PathUsage::Writes => free(folder, &path, &mut taken),
            };
            if found.how == PathUsage::Binds && own.as_os_str().len() > MAX_SOCKET_PATH {
                return Err(format!(
                    "its socket {} would have a path of more than {MAX_SOCKET_PATH} bytes: restore to a shorter folder (--to)",
                    own.display()
                ));
            }
            let text = own.to_string_lossy().into_owned();
            match found.prefix {
                Some(prefix) => options.pairs[found.at].0 = format!("{prefix}{text}"),
                None => options.pairs[found.at].1 = text.into(),
            }
            moved.push(format!("{} instead of {shown}", own.display()));
            changed = true;
        }
        if changed {
            argv[at] = written(&option, &options);
        }
    }
    if !moved.is_empty() {
        notes.push(format!(
            "what the original uses stays with it: this VM has {}",
            moved.join(", ")
        ));
    }
    Ok(notes)
}

/// Whether the whole value is one path.
fn is_path(option: &str) -> bool {
    matches!(option, "-D" | "-mem-path")
}

fn parsed(option: &str, value: &str) -> Options {
    if !is_path(option) {
        return Options::parse(value);
    }
    let mut options = Options::parse("path=");
    options.pairs = vec![("path".into(), value.into())];
    options
}

fn written(option: &str, options: &Options) -> String {
    match options.pairs.first().and_then(|(_, value)| value.as_str()) {
        Some(path) if is_path(option) => path.to_owned(),
        _ => options.text(),
    }
}

/// The paths that a QEMU binds, writes or asks because of an option.
fn named(option: &str, options: &Options) -> Vec<OptionPath> {
    if SHORT_CHARDEV_OPTIONS.contains(&option) || option == "-vnc" {
        return short(option, options).into_iter().collect();
    }
    let kind = match options.pairs.first() {
        Some((kind, value)) if value.is_null() => kind.as_str(),
        _ => ["backend", "qom-type", "driver", "type", "fsdriver"]
            .iter()
            .find_map(|key| options.get(key))
            .unwrap_or_default(),
    };
    let serves = options.is_on("server");
    let socket = if serves { PathUsage::Binds } else { PathUsage::Asks };
    let how = |key: &str| match (option, kind, last(key)) {
        ("-D", ..) => Some(PathUsage::Writes),
        ("-mem-path", ..) | ("-object", "memory-backend-file", "mem-path") => {
            Some(PathUsage::Memory)
        }
        ("-chardev", _, "logfile")
        | ("-chardev", "file", "path")
        | ("-object", "filter-dump", "file")
        | ("-audiodev", "wav", "path")
        | ("-trace", _, "file") => Some(PathUsage::Writes),
        ("-chardev", "socket", "path") => Some(socket),
        ("-chardev", "pipe" | "serial" | "tty" | "parallel" | "parport", "path") => {
            Some(PathUsage::Asks)
        }
        // A copy is on the network of the original, but does not serve it.
        ("-netdev", _, "path") if serves => Some(PathUsage::Binds),
        ("-spice", _, "addr") if options.is_on("unix") => Some(PathUsage::Binds),
        ("-fsdev" | "-virtfs", "local", "path") if !options.is_on("readonly") => {
            Some(PathUsage::Shares)
        }
        _ => None,
    };
    let pairs = options.pairs.iter().enumerate();
    let found = pairs.filter_map(|(at, (key, value))| {
        Some(OptionPath { how: how(key)?, at, prefix: None, path: value.as_str()?.to_owned() })
    });
    found.collect()
}

fn short(option: &str, options: &Options) -> Option<OptionPath> {
    let first = &options.pairs.first()?.0;
    let serves = option == "-vnc" || options.is_on("server");
    let socket = if serves { PathUsage::Binds } else { PathUsage::Asks };
    let forms = [
        ("unix:", socket),
        ("mon:unix:", socket),
        ("file:", PathUsage::Writes),
        ("mon:file:", PathUsage::Writes),
        ("pipe:", PathUsage::Asks),
    ];
    forms.into_iter().find_map(|(prefix, how)| {
        let path = first.strip_prefix(prefix)?.to_owned();
        Some(OptionPath { how, at: 0, prefix: Some(prefix), path })
    })
}

/// Lets QEMU take the next free VNC display: the original has the one that is named.
fn next_display(option: &str, value: &str) -> Option<String> {
    let options = Options::parse(value);
    let (_, display) = options.pairs.first().filter(|_| option == "-vnc")?.0.rsplit_once(':')?;
    let display: u32 = display.parse().ok()?;
    options
        .get("to")
        .is_none()
        .then(|| format!("{value},to={}", display.saturating_add(MAX_EXTRA_DISPLAYS)))
}

/// A file in the copy's folder that no other path of the original was moved to.
fn free(folder: &Path, path: &Path, taken: &mut BTreeSet<PathBuf>) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let numbered = (2..).map(|number| folder.join(format!("{number}-{name}")));
    let mut files = std::iter::once(folder.join(&name)).chain(numbered);
    files.find(|file| taken.insert(file.clone())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(line: &str) -> Result<(String, Vec<String>), String> {
        let mut argv: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let original = VmDefinition {
            format: String::new(),
            name: "web".into(),
            uuid: uuid::Uuid::nil(),
            argv: argv.clone(),
            cwd: "/vm".into(),
            qmp: PathBuf::new(),
            qga: PathBuf::new(),
            disks: Vec::new(),
            aside: false,
        };
        let notes = separate(&mut argv, &original, Path::new("/new"), |path| {
            path == Path::new("/dev/shm")
        })?;
        Ok((argv.join(" "), notes))
    }

    #[test]
    fn a_clone_binds_writes_and_maps_nothing_of_the_original() {
        let cases = [
            (
                "-chardev socket,id=m,path=/run/web/m.sock,server=on,wait=off -mon chardev=m",
                "-chardev socket,id=m,path=/new/m.sock,server=on,wait=off -mon chardev=m",
            ),
            ("-qmp unix:/run/web/q,server,nowait", "-qmp unix:/new/q,server,nowait"),
            ("-serial mon:file:own.txt", "-serial mon:file:/new/own.txt"),
            (
                "-chardev pty,id=a,logfile=/l/a -chardev file,id=b,path=/k/a",
                "-chardev pty,id=a,logfile=/new/a -chardev file,id=b,path=/new/2-a",
            ),
            ("-D /l/web,1.log", "-D /new/web,1.log"),
            (
                "-object memory-backend-file,id=r,size=1G,mem-path=/dev/shm/web,share=on",
                "-object memory-backend-file,id=r,size=1G,mem-path=/dev/shm,share=on",
            ),
            (
                r#"-object {"qom-type":"memory-backend-file","id":"r","mem-path":"/m/web","share":true}"#,
                r#"-object {"id":"r","mem-path":"/m","qom-type":"memory-backend-file","share":true}"#,
            ),
            ("-vnc unix:/run/web/vnc", "-vnc unix:/new/vnc"),
            ("-vnc 127.0.0.1:3,password=on", "-vnc 127.0.0.1:3,password=on,to=103"),
            (
                "-fsdev local,id=f,path=/srv/share,security_model=none",
                "-fsdev local,id=f,path=/srv/share,security_model=none,readonly=on",
            ),
        ];
        for (before, after) in cases {
            let (line, notes) = copy(before).expect(before);
            assert_eq!(line, after);
            assert!(before.contains("127.0.0.1") || notes.len() == 1, "{notes:?}");
        }
        for same in [
            "-mem-path /dev/shm",
            "-serial none -vnc none -monitor stdio -chardev file,id=n,path=/dev/null",
            "-fsdev local,id=f,path=/srv/share,readonly=on",
            "-netdev stream,id=n,server=off,addr.type=unix,addr.path=/run/switch",
            "-object secret,id=s,file=/etc/secret",
        ] {
            assert_eq!(copy(same), Ok((same.to_owned(), Vec::new())));
        }
    }

    #[test]
    fn a_clone_that_would_use_what_serves_the_original_is_refused() {
        for line in [
            "-chardev socket,id=t,path=/run/web/swtpm -tpmdev emulator,id=t0,chardev=t",
            "-serial pipe:/run/web/pipe",
            "-chardev serial,id=s,path=/dev/ttyS0",
        ] {
            let refused = copy(line).expect_err(line);
            assert!(refused.contains("serves the original") && refused.contains("--keep-guid"));
        }
        let long = format!("-qmp unix:/{},server=on", "x".repeat(103));
        assert!(copy(&long).expect_err("too long").contains("--to"));
    }
}
