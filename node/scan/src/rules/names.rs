//! Lists of the names and paths of files, with wildcards and without regard to case.

use std::collections::{HashMap, HashSet};

use outrider_disk::guest::Name;
use outrider_files::names::Pattern;
use outrider_proto::scan::{GuestPath, RuleError, RuleFile};

use super::{invalid, list_lines};

const WILDCARDS: [char; 2] = ['*', '?'];
/// In bytes. An entry is the name of its matches.
const MAX_ENTRY_LENGTH: usize = 1024;
const EXPECTED: &str = "expected one name or path of a file, without further columns, a server's \
                        name or defanging; put it in double quotes if it is meant as written";

#[derive(Default)]
pub(crate) struct NameList {
    /// By their last name, which has no wildcard.
    named: HashMap<String, Vec<Entry>>,
    others: Vec<Entry>,
    known: HashSet<String>,
}

struct Entry {
    /// As it is in the list.
    text: String,
    is_path: bool,
    /// The drive that a path begins with, such as `c:`.
    drive: Option<String>,
    /// The longest part without wildcards.
    literal: String,
    /// `None` if the literal is all.
    pattern: Option<Pattern>,
}

impl NameList {
    pub(super) fn add(&mut self, file: &RuleFile) -> Result<(), RuleError> {
        for (number, line) in list_lines(file) {
            let line = line.split_once(" # ").map_or(line, |(entry, _)| entry.trim_end());
            let text = entry_of(line).ok_or_else(|| invalid(file, number, EXPECTED))?;

            let normal = normalise_entry(text);
            if !self.known.insert(normal.clone()) {
                continue;
            }
            let entry = Entry::new(text, &normal);
            let name = last_name(&normal);
            let may_be_folder = entry.is_path && !name.contains(['.', '*']);
            if may_be_folder {
                self.others.push(Entry::new(text, &format!("{normal}/*")));
            }
            if name.contains(WILDCARDS) {
                self.others.push(entry);
            } else {
                self.named.entry(name.to_owned()).or_default().push(entry);
            }
        }
        Ok(())
    }

    pub(crate) fn count(&self) -> u64 {
        self.known.len() as u64
    }

    /// The entries that match a file. An alternate stream has the names `FILE:STREAM` and `STREAM`.
    pub(crate) fn matches(&self, file: &GuestPath) -> Vec<String> {
        let on_volume = file.path.to_lowercase();
        let display = normalise(&file.display);
        let (drive, in_guest) = split_drive(&display);
        let name = last_name(&on_volume);
        let stream = name.split_once(':').map(|(_, stream)| stream);
        let names = || stream.into_iter().chain([name]);

        let fits = |entry: &&Entry| {
            if !entry.is_path {
                return names().any(|name| entry.fits(name));
            }
            // A volume whose letter is not known may be that drive.
            let is_on_drive = entry.drive.as_deref().zip(drive).is_none_or(|(a, b)| a == b);
            is_on_drive && (entry.fits(in_guest) || entry.fits(&on_volume))
        };
        let candidates = names().filter_map(|name| self.named.get(name)).flatten();
        candidates.chain(&self.others).filter(fits).map(|entry| entry.text.clone()).collect()
    }
}

impl Entry {
    fn new(text: &str, normal: &str) -> Self {
        let (drive, rest) = split_drive(normal);
        let literal = rest.split(WILDCARDS).max_by_key(|part| part.len()).unwrap_or_default();

        Self {
            text: text.to_owned(),
            is_path: rest.contains('/'),
            drive: drive.map(str::to_owned),
            literal: literal.to_owned(),
            pattern: rest.contains(WILDCARDS).then(|| Pattern::new(rest)),
        }
    }

    fn fits(&self, subject: &str) -> bool {
        match &self.pattern {
            Some(pattern) => subject.contains(&self.literal) && pattern.fits(&Name::from(subject)),
            None => subject == self.literal,
        }
    }
}

/// The name or path in a line. `None` if the line may mean something else, such as a row of a table,
/// because it would then silently match nothing.
fn entry_of(line: &str) -> Option<&str> {
    let quoted = line.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    let text = quoted.unwrap_or(line);
    let is_valid = (1..=MAX_ENTRY_LENGTH).contains(&text.len())
        && !text.contains(|c: char| c == '"' || c.is_control());

    let is_hash = text.len() >= 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_list_item = ["- ", "* ", "• "].iter().any(|bullet| text.starts_with(bullet));
    let is_on_server = text.starts_with(r"\\") && !text.starts_with(r"\\?\");
    let has_markup = text.contains([',', ';', '|', '[', '<', '`'])
        || text.starts_with('\'')
        || ["(.)", "  "].iter().any(|mark| text.contains(mark));
    let is_ambiguous = is_hash || is_list_item || is_on_server || has_markup;

    (is_valid && (quoted.is_some() || !is_ambiguous)).then_some(text)
}

fn normalise(path: &str) -> String {
    path.to_lowercase().replace('\\', "/")
}

/// Spells out what a path leaves open: its beginning, its variables, and the files in a folder.
fn normalise_entry(text: &str) -> String {
    let normal = normalise(text.strip_prefix(r"\\?\").unwrap_or(text));
    if !normal.contains('/') {
        return normal;
    }

    let is_variable =
        |name: &str| name == "~" || name.len() > 2 && name.starts_with('%') && name.ends_with('%');
    let mut names = Vec::new();
    for (index, name) in normal.split('/').enumerate() {
        match name {
            "" if index > 0 => {}
            "." => {}
            _ => names.push(if is_variable(name) { "*" } else { name }),
        }
    }
    if normal.ends_with('/') {
        names.push("*");
    }

    let path = names.join("/");
    let has_root = split_drive(&path).1.starts_with('/') || path.starts_with('*');
    if has_root { path } else { format!("*/{path}") }
}

fn split_drive(path: &str) -> (Option<&str>, &str) {
    match path.as_bytes() {
        [b'a'..=b'z', b':', b'/', ..] => (Some(&path[..2]), &path[2..]),
        [b'?' | b'*', b':', b'/', ..] => (None, &path[2..]),
        _ => (None, path),
    }
}

fn last_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

#[cfg(test)]
mod tests {
    use outrider_proto::scan::RuleKind;

    use super::*;

    #[test]
    fn entries_match_whole_names_and_the_paths_that_they_mean() {
        let tool = ("/Users/Ann/Temp/Tool.exe", r"C:\Users\Ann\Temp\Tool.exe");
        let stream = ("/a.txt:tool.exe", r"C:\a.txt:tool.exe");
        let shell = ("/www/shell.php", "/srv/www/shell.php");
        let without_letter = ("/Temp/tool.exe", "/Temp/tool.exe");

        for (entry, (path, display), expected) in [
            ("TOOL.EXE # seen in May", tool, true),
            ("tool", tool, false),
            ("t??l.*", tool, true),
            ("users*", tool, false),
            (r#""c:\users\*\temp\*.exe""#, tool, true),
            (r"C:\\Users\\Ann\\Temp\\Tool.exe", tool, true),
            (r"D:\Users\Ann\Temp\Tool.exe", tool, false),
            (r"?:\Users\Ann\Temp\Tool.exe", tool, true),
            (r"%TEMP%\tool.exe", tool, true),
            (r"Temp\tool.exe", tool, true),
            (r"emp\tool.exe", tool, false),
            (r"\Temp\tool.exe", tool, false),
            (r"C:\Users\Ann\", tool, true),
            (r"C:\Users\Ann", tool, true),
            (r"C:\Users\An", tool, false),
            (r#""a,b.exe""#, ("/a,b.exe", "/a,b.exe"), true),
            (r"D:\Temp\tool.exe", without_letter, true),
            ("tool.exe", stream, true),
            ("a.txt:*", stream, true),
            ("a.txt", stream, false),
            ("/srv/www/shell.php", shell, true),
            ("/var/www/shell.php", shell, false),
        ] {
            let mut list = NameList::default();
            let file = RuleFile { name: "list".into(), kind: RuleKind::Names, text: entry.into() };
            list.add(&file).expect(entry);

            let file = GuestPath { path: path.into(), display: display.into(), ..<_>::default() };
            assert_eq!(list.matches(&file).len(), usize::from(expected), "{entry}");
        }
    }

    #[test]
    fn a_line_that_may_not_be_a_name_is_refused() {
        for line in [
            "tool.exe,a tool",
            r#""tool.exe";"a tool""#,
            "tool.exe\ta tool",
            "tool[.]exe",
            r"\\Temp\\tool\.exe",
            "'tool.exe'",
            "- tool.exe",
            r"\\app\c$\Temp\tool.exe",
            "900150983cd24fb0d6963f7d28e17f72",
            "900150983cd24fb0d6963f7d28e17f72  tool.exe",
            r#"strings: $a = "tool""#,
        ] {
            assert_eq!(entry_of(line), None, "{line}");
        }
    }
}
