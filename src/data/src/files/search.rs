//! `outrider files find`

use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::process::ExitCode;

use outrider_api::files::SearchMatch;
use outrider_disk::guest::{Name, Stat};
use outrider_files::drives::windows_path;
use outrider_files::names::Pattern;
use outrider_files::volumes::path_of;
use outrider_files::walk::{WalkStep, walk};
use outrider_files::{GuestFile, Volume, VolumeSelector};
use outrider_reader::views::found_json;
use outrider_terminal::{CommandError, CommandResult};
use serde::Serialize;

use super::source::{DELETED_FILE_HINT, OpenVolumes, Source, failure, warn};
use crate::disk::guest::shown::row;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Part of the name, or the whole name with * and ?; upper and lower case are the same. A folder before it works like --under
    #[arg(value_name = "NAME")]
    pattern: String,
    /// Only below this directory
    #[arg(long, value_name = "PATH")]
    under: Option<OsString>,
    #[command(flatten)]
    source: Source,
}

#[derive(Serialize)]
struct SearchOutput {
    found: Vec<SearchMatch>,
    troubles: u64,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let (folder, name) = split_folder(&args.pattern);
    if folder.is_some() && args.under.is_some() {
        return Err(CommandError::usage("both the name and --under have a folder")
            .hint("Leave one of them out."));
    }

    let pattern = Pattern::new(name);
    let under = args.under.or(folder.map(OsString::from));
    let search = move |opened: &OpenVolumes| search(opened, &pattern, under.as_deref(), json);
    Box::pin(args.source.with(search)).await
}

/// Splits `D:\Shares\*.xlsx` or `/etc/host*` after its folder. On Linux, a name may have a backslash.
fn split_folder(text: &str) -> (Option<&str>, &str) {
    let has_drive = matches!(text.as_bytes(), [letter, b':', ..] if letter.is_ascii_alphabetic());
    match text.rfind(|character| character == '/' || has_drive && character == '\\') {
        Some(at) => (Some(&text[..=at]), &text[at + 1..]),
        None => (None, text),
    }
}

fn search(
    opened: &OpenVolumes,
    pattern: &Pattern,
    under: Option<&OsStr>,
    json: bool,
) -> CommandResult {
    let (mut found, mut troubles) = (Vec::new(), 0_u64);
    let mut has_match = false;
    let places = match under {
        Some(path) => vec![opened.locate(path.as_encoded_bytes(), true)?],
        None => {
            let volumes = opened.volumes.choose(&opened.choice).map_err(failure)?;
            let places: Vec<_> = volumes.iter().copied().filter_map(root).collect();
            troubles += (volumes.len() - places.len()) as u64;
            places
        }
    };
    let searches_all_volumes = under.is_none() && opened.choice == VolumeSelector::default();
    for place in &places {
        warn(place);
        let mut each = |path: &[Name], step: WalkStep<'_>| {
            match step {
                WalkStep::Entry { volume, fs, on_volume, entry } if pattern.fits(&entry.name) => {
                    has_match = true;
                    let stat = fs.stat(entry.id);
                    let full_path = if searches_all_volumes {
                        opened.volumes.path_in_guest(volume, on_volume).as_deref().map(path_of)
                    } else {
                        Some(path_of(path))
                    };

                    if json {
                        let one = found_json(&opened.volumes, volume, on_volume, entry, &stat);
                        found.push(SearchMatch { full_path, ..one });
                    } else {
                        let letter = opened.volumes.drive_letter(volume);
                        let on_drive = letter.map(|letter| windows_path(letter, on_volume));
                        print_match(volume, on_volume, on_drive.or(full_path), stat.as_ref().ok());
                    }
                }
                WalkStep::Entry { .. } => {}
                WalkStep::Note(note) => eprintln!("note: {note}"),
                WalkStep::Trouble(why) => {
                    troubles += 1;
                    eprintln!(
                        "error: {}: {} was not searched completely: {why}",
                        place.volume,
                        path_of(path)
                    );
                }
            }
            Ok::<(), Infallible>(())
        };
        let Ok(()) = walk(place, &mut each);
    }

    if json {
        opened.print_json(troubles == 0, &SearchOutput { found, troubles });
    } else if !has_match && troubles > 0 {
        eprintln!("no name matches in what could be read; the file may be in the rest");
    } else if !has_match {
        eprintln!("no name matches. {DELETED_FILE_HINT}");
    }
    Ok(if troubles == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Without a `full_path`, the guest's mounts do not lead to the file.
fn print_match(
    volume: &Volume,
    on_volume: &[Name],
    full_path: Option<String>,
    stat: Option<&Stat>,
) {
    let remark = if full_path.is_some() { "" } else { " (needs --disk and --volume)" };
    let path = full_path.unwrap_or_else(|| path_of(on_volume));
    let [kind, size, time, name] = match stat {
        Some(stat) => row(&path, stat),
        None => ["?".into(), "?".into(), "?".into(), path],
    };

    let Volume { disk, name: volume, .. } = volume;
    println!("{disk:<4} {volume:<6} {kind:<9} {size:>14} {time:<20} {name}{remark}");
}

/// The root of a volume. If it cannot be read, the error is reported.
fn root(volume: &Volume) -> Option<GuestFile<'_>> {
    let place = volume.root();
    if let Err(error) = &place {
        eprintln!("error: {error}");
    }
    place.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_searched_in_its_folder() {
        assert_eq!(split_folder(r"D:\Shares\*.xlsx"), (Some(r"D:\Shares\"), "*.xlsx"));
        assert_eq!(split_folder("/hosts"), (Some("/"), "hosts"));
        assert_eq!(split_folder(r"mnt-my\x2ddisk.mount"), (None, r"mnt-my\x2ddisk.mount"));
    }
}
