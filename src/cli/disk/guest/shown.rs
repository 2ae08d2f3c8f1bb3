//! Formats a guest's files as table rows and as JSON.

use outrider_api::files::{AlternateStream, FileDetails, FileEntry, FileProperties};
use outrider_disk::guest::{Entry, FileKind, GuestError, GuestTime, Stat};

/// The columns kind, size, time and name. The name includes a link's target and the alternate
/// streams.
pub(in crate::cli) fn row(name: &str, stat: &Stat) -> [String; 4] {
    let mut name = name.to_owned();
    if let Some(target) = &stat.target {
        name.push_str(&format!(" -> {target}"));
    }
    for stream in &stat.streams {
        name.push_str(&format!(" +{}", stream.name));
    }
    [
        kind(stat.kind).to_owned(),
        if stat.kind == FileKind::File { stat.size.to_string() } else { "-".into() },
        stat.modified.map_or_else(|| "-".into(), time),
        name,
    ]
}

pub(in crate::cli) fn kind(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "link",
        FileKind::Other => "other",
    }
}

/// A directory entry with its properties, or the reason why they cannot be read.
pub(in crate::cli) fn entry_json(entry: &Entry, stat: &Result<Stat, GuestError>) -> FileEntry {
    let details = match stat {
        Ok(stat) => FileDetails::Readable(Box::new(stat_json(stat))),
        Err(error) => FileDetails::Unreadable { kind: kind(entry.kind), error: error.to_string() },
    };
    FileEntry { name: entry.name.to_string(), details }
}

/// The properties of a file.
pub(in crate::cli) fn stat_json(stat: &Stat) -> FileProperties {
    let streams = stat
        .streams
        .iter()
        .map(|s| AlternateStream { name: s.name.to_string(), size_bytes: s.size });
    FileProperties {
        kind: kind(stat.kind),
        size_bytes: stat.size,
        modified: stat.modified.map(time),
        created: stat.created.map(time),
        accessed: stat.accessed.map(time),
        links: stat.links,
        mode: stat.mode.map(|mode| format!("{mode:04o}")),
        uid: stat.owner.map(|owner| owner.0),
        gid: stat.owner.map(|owner| owner.1),
        attributes: stat.attributes,
        target: stat.target.as_ref().map(ToString::to_string),
        streams: streams.collect(),
        unreadable: stat.unreadable.as_ref().map(ToString::to_string),
    }
}

/// The time as in RFC 3339. The guest's local time has no zone.
pub(in crate::cli) fn time(t: GuestTime) -> String {
    let nanos = i32::try_from(t.nanos).unwrap_or(0);
    let Ok(stamp) = jiff::Timestamp::new(t.seconds, nanos) else {
        return format!("@{}", t.seconds);
    };
    let zoned = stamp.to_zoned(jiff::tz::TimeZone::UTC);
    let zone = if t.local { "" } else { "Z" };
    format!("{}{zone}", zoned.strftime("%Y-%m-%dT%H:%M:%S"))
}
