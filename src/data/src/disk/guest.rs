//! `outrider disk ls` and `outrider disk cat`: read the guest's files on a disk.

mod json;
pub(crate) mod shown;

use std::ffi::OsStr;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use outrider_disk::guest::partition::{self, TableKind};
use outrider_disk::guest::{
    Content, Entry, FileId, FileKind, FileSystem, GuestDisk, GuestError, Limits, Stat, Volume, path,
};
use outrider_process::io::partial::write_complete;
use outrider_reader::views::{entry_json, stat_json};
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};

use self::json::{
    CatOutput, DirectoryOutput, FileOutput, FileSystemOutput, VolumeOutput, VolumesOutput,
};
use self::shown::row;
use super::file::DiskFile;

/// Bytes copied per step.
const COPY_BUFFER_BYTES: usize = 1 << 20;

#[derive(Debug, Args)]
pub(crate) struct Which {
    /// Number of the volume; may be left out when only one can be read
    #[arg(long, value_name = "N")]
    volume: Option<u32>,
}

/// An open file system and the disk and volume that it is on.
struct OpenVolume {
    volume: Volume,
    fs: Box<dyn FileSystem>,
}

pub(super) fn ls_volumes(file: &Path, json: bool) -> CommandResult {
    volumes(&open(file)?, json)
}

pub(super) fn ls(file: &Path, at: Option<&OsStr>, which: &Which, json: bool) -> CommandResult {
    let disk = open(file)?;
    let readable = disk.volumes.iter().filter(|v| is_readable(v)).count();
    if at.is_none() && which.volume.is_none() && (readable != 1 || disk.volumes.len() != 1) {
        return volumes(&disk, json);
    }
    let open = choose(&disk, which)?;
    let at = at.unwrap_or(OsStr::new("/"));
    let id = path::find(&*open.fs, at.as_encoded_bytes())?;
    let stat = open.fs.stat(id)?;
    warn(&open);
    if stat.kind == FileKind::Directory {
        return directory(&open, at, id, json);
    }
    one(&open, at, id, &stat, json)
}

pub(super) fn cat(
    file: &Path,
    at: &OsStr,
    which: &Which,
    out: Option<PathBuf>,
    json: bool,
) -> CommandResult {
    if json && out.is_none() {
        return Err(CommandError::usage(
            "the content goes to standard output, where JSON would go, too",
        )
        .hint("Name a file with --to."));
    }
    let disk = open(file)?;
    let open = choose(&disk, which)?;
    let id = path::find(&*open.fs, at.as_encoded_bytes())?;
    let stat = open.fs.stat(id)?;
    if stat.kind != FileKind::File {
        let path = at.to_string_lossy().into_owned();
        let failure = CommandError::from(GuestError::NotAFile { path, kind: stat.kind.text() });
        return Err(match &stat.target {
            Some(target) => failure.hint(format!("It leads to {target}.")),
            None => failure.hint("List it with `outrider disk ls`."),
        });
    }
    warn(&open);
    let Some(path) = out else {
        let stdout = io::stdout().lock();
        copy(&*open.fs, id, stat.size, stdout)?;
        return Ok(ExitCode::SUCCESS);
    };
    write_complete(&path, false, |out| copy(&*open.fs, id, stat.size, out))?;
    if json {
        output::result(true, &CatOutput { out: path, size_bytes: stat.size });
    }
    Ok(ExitCode::SUCCESS)
}

fn copy(
    fs: &dyn FileSystem,
    id: FileId,
    size: u64,
    mut out: impl Write,
) -> Result<(), CommandError> {
    let mut buf = vec![0; COPY_BUFFER_BYTES];
    let mut done = 0;
    while done < size {
        let read = fs.read(id, done, &mut buf)?;
        if read == 0 {
            return Err(CommandError::new(format!(
                "the file ends after {done} of its {size} bytes"
            )));
        }
        match out.write_all(&buf[..read]).and_then(|()| out.flush()) {
            // The reader has closed the pipe.
            Err(e) if e.kind() == io::ErrorKind::BrokenPipe => break,
            written => written?,
        }
        done += read as u64;
    }
    Ok(())
}

fn open(file: &Path) -> Result<GuestDisk, CommandError> {
    let opened = DiskFile::open(file)?;
    opened.print_notes();
    let disk = GuestDisk::open(opened.into_disk(), Limits::default())?;
    disk.doubts.iter().for_each(|doubt| eprintln!("note: {doubt}"));
    Ok(disk)
}

fn is_readable(volume: &Volume) -> bool {
    matches!(volume.content, Content::FileSystem(_))
}

fn choose(disk: &GuestDisk, which: &Which) -> Result<OpenVolume, CommandError> {
    let volume = match which.volume {
        Some(number) => disk.volume(number)?,
        None => {
            let readable: Vec<&Volume> = disk.volumes.iter().filter(|v| is_readable(v)).collect();
            match readable[..] {
                [one] => one,
                [] => return Err(nothing_readable(disk)),
                _ => {
                    let numbers: Vec<String> = readable
                        .iter()
                        .map(|v| format!("{} ({})", v.number, v.describe()))
                        .collect();
                    return Err(CommandError::usage(
                        "the disk has several volumes that can be read",
                    )
                    .hint(format!("Choose one with --volume: {}.", numbers.join(", "))));
                }
            }
        }
    };
    Ok(OpenVolume { volume: volume.clone(), fs: disk.file_system(volume)? })
}

fn nothing_readable(disk: &GuestDisk) -> CommandError {
    let mut failure = CommandError::new(match disk.table {
        TableKind::None => {
            "the disk has neither a partition table nor a file system that can be read"
        }
        _ => "no volume of the disk has a file system that can be read",
    });
    for volume in &disk.volumes {
        failure = failure.because(format!("volume {}: {}", volume.number, volume.describe()));
    }
    failure
}

/// Warns where the guest's own driver might show something different.
fn warn(open: &OpenVolume) {
    match open.fs.doubt() {
        Ok(None) => {}
        Ok(Some(doubt)) => {
            eprintln!("note: {doubt}; what is shown may be older than what the guest sees");
        }
        Err(e) => eprintln!("note: cannot determine whether the file system is clean: {e}"),
    }
}

/// A volume, its file system, and a description.
type DescribedVolume<'a> = (&'a Volume, Option<Box<dyn FileSystem>>, String);

fn volumes(disk: &GuestDisk, json: bool) -> CommandResult {
    if disk.volumes.is_empty() {
        return Err(nothing_readable(disk));
    }
    let described: Vec<DescribedVolume<'_>> = disk
        .volumes
        .iter()
        .map(|v| {
            if !is_readable(v) {
                return (v, None, v.describe());
            }
            match disk.file_system(v) {
                Ok(fs) => {
                    let kind = fs.facts().kind.to_string();
                    (v, Some(fs), kind)
                }
                Err(e) => (v, None, format!("not readable: {e}")),
            }
        })
        .collect();
    let table = match disk.table {
        TableKind::Mbr => "mbr",
        TableKind::Gpt => "gpt",
        TableKind::None => "none",
    };
    if json {
        let volumes = described.iter().map(|(v, fs, text)| volume_output(v, fs.as_deref(), text));
        let doubts = disk.doubts.clone();
        output::result(true, &VolumesOutput { table, doubts, volumes: volumes.collect() });
        return Ok(ExitCode::SUCCESS);
    }
    let rows = described.iter().map(|(v, fs, text)| {
        [
            v.number.to_string(),
            bytes(v.range.len),
            output::or_dash(&v.partition.map(partition::type_name).unwrap_or_default()),
            text.clone(),
            output::or_dash(&fs.as_ref().map(|f| f.facts().label.to_string()).unwrap_or_default()),
            output::or_dash(&v.name),
        ]
    });
    let headers = ["volume", "size", "type", "content", "label", "name"];
    output::right(output::table(headers, rows.collect()), &[0, 1]).print();
    Ok(ExitCode::SUCCESS)
}

fn volume_output(volume: &Volume, fs: Option<&dyn FileSystem>, content: &str) -> VolumeOutput {
    let file_system = fs.map(|fs| {
        let facts = fs.facts();
        FileSystemOutput {
            kind: facts.kind.to_string(),
            label: facts.label.to_string(),
            size_bytes: facts.size,
            cluster_bytes: facts.cluster,
            id: facts.id.clone(),
            doubt: fs.doubt().unwrap_or_else(|e| Some(e.to_string())),
        }
    });
    VolumeOutput {
        volume: volume.number,
        offset_bytes: volume.range.start,
        size_bytes: volume.range.len,
        r#type: volume.partition.map(partition::type_name),
        name: volume.name.clone(),
        content: content.to_owned(),
        file_system,
    }
}

fn directory(open: &OpenVolume, at: &OsStr, id: FileId, json: bool) -> CommandResult {
    let mut found: Vec<(Entry, Result<Stat, GuestError>)> = Vec::new();
    for entry in path::sorted(&*open.fs, id)? {
        let stat = open.fs.stat(entry.id);
        found.push((entry, stat));
    }
    if json {
        let head = DirectoryOutput {
            ok: true,
            volume: open.volume.number,
            path: at.to_string_lossy().into_owned(),
        };
        output::json_with_list(&head, "entries", found.iter().map(|(e, s)| entry_json(e, s)));
        return Ok(ExitCode::SUCCESS);
    }
    let rows = found.iter().map(|(entry, stat)| match stat {
        Ok(stat) => row(&entry.name.to_string(), stat),
        Err(e) => ["?".into(), "?".into(), "?".into(), format!("{} ({e})", entry.name)],
    });
    let headers = ["kind", "size", "modified", "name"];
    output::right(output::table(headers, rows.collect()), &[1]).print_trimmed();
    Ok(ExitCode::SUCCESS)
}

/// Shows one file: its properties, and where its content is on the disk.
fn one(open: &OpenVolume, at: &OsStr, id: FileId, stat: &Stat, json: bool) -> CommandResult {
    let extents = open.fs.extents(id);
    if json {
        let extents = extents
            .ok()
            .map(|all| all.iter().map(|e| [e.file_offset, e.disk.start, e.disk.len]).collect());
        let (volume, path) = (open.volume.number, at.to_string_lossy().into_owned());
        output::result(true, &FileOutput { properties: stat_json(stat), volume, path, extents });
        return Ok(ExitCode::SUCCESS);
    }
    let headers = ["kind", "size", "modified", "name"];
    let shown = row(&at.to_string_lossy(), stat);
    output::right(output::table(headers, vec![shown]), &[1]).print();
    if let Some(why) = &stat.unreadable {
        println!("content     not readable: {why}");
    }
    for stream in &stat.streams {
        println!("stream      {} ({} bytes), not read", stream.name, stream.size);
    }
    match (&extents, stat.kind) {
        (Ok(extents), _) => {
            let total: u64 = extents.iter().map(|e| e.disk.len).sum();
            println!("on disk     {} in {} pieces", bytes(total), extents.len());
        }
        (Err(GuestError::NoExtents { reason }), FileKind::File) => println!("on disk     {reason}"),
        (Err(e), FileKind::File) => println!("on disk     {e}"),
        _ => {}
    }
    Ok(ExitCode::SUCCESS)
}
