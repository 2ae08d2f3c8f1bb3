//! Reads the files of rules that a command names, with those that they include.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};

use clap::Args;
use outrider_api::{MAX_RULE_FILES, ScanRuleFile, ScanRuleKind};
use outrider_process::io::text;
use outrider_proto::scan::MAX_RULE_BYTES;
use outrider_terminal::CommandError;

/// Ends the search of a folder that was named by mistake, such as a whole drive.
const MAX_FOLDER_ENTRIES: usize = 100_000;

#[derive(Debug, Args)]
pub(crate) struct RuleFileArgs {
    /// A file of YARA rules, or a folder with files named *.yar, *.yara, *.rule or *.rules; may be given several times
    #[arg(long, value_name = "PATH")]
    rules: Vec<PathBuf>,
    /// A list of MD5, SHA-1 or SHA-256 hashes of files, one a line; may be given several times
    #[arg(long, value_name = "FILE")]
    hashes: Vec<PathBuf>,
    /// A list of file names or paths, one a line, with * and ?; may be given several times
    #[arg(long, value_name = "FILE")]
    names: Vec<PathBuf>,
}

#[derive(Default)]
struct RuleFiles {
    /// By absolute path.
    texts: BTreeMap<PathBuf, (ScanRuleKind, String)>,
    size_bytes: usize,
}

impl RuleFileArgs {
    /// Names the files from their common folder, so the same rules are recognized wherever they are.
    pub(super) fn read(&self) -> Result<Vec<ScanRuleFile>, CommandError> {
        let mut files = RuleFiles::default();

        for path in &self.rules {
            let paths = if path.is_dir() { yara_files_below(path)? } else { vec![path.clone()] };
            files.add_yara(paths)?;
        }
        for path in &self.hashes {
            files.add(path, ScanRuleKind::Hashes)?;
        }
        for path in &self.names {
            files.add(path, ScanRuleKind::Names)?;
        }
        Ok(files.into_named())
    }
}

impl RuleFiles {
    /// Rules come from strangers, so an `include` sends along only what is named like rules. The
    /// coordinators refuse any other one with its file and line.
    fn add_yara(&mut self, mut paths: Vec<PathBuf>) -> Result<(), CommandError> {
        while let Some(path) = paths.pop() {
            let Some(text) = self.add(&path, ScanRuleKind::Yara)? else { continue };
            let folder = path.parent().unwrap_or(&path);

            let names = text.lines().filter_map(included_name);
            let included = names.map(|name| folder.join(name.replace('\\', "/")));
            paths.extend(included.filter(|path| has_yara_name(path) && path.is_file()));
        }
        Ok(())
    }

    /// Returns the text, unless the file was added before.
    fn add(&mut self, path: &Path, kind: ScanRuleKind) -> Result<Option<&str>, CommandError> {
        let key = normalized(path).map_err(|error| unreadable(path, &error))?;
        match self.texts.get(&key) {
            Some((known, _)) if *known == kind => return Ok(None),
            Some(_) => {
                let path = path.display();
                return Err(CommandError::usage(format!("{path} is given as two kinds of rules")));
            }
            None => {}
        }

        let text = read_text(path, kind).map_err(|error| unreadable(path, &error))?;
        self.size_bytes += text.len();
        if self.size_bytes > MAX_RULE_BYTES || self.texts.len() >= MAX_RULE_FILES {
            return Err(unreadable(path, &too_large()));
        }
        Ok(Some(&self.texts.entry(key).or_insert((kind, text)).1))
    }

    fn into_named(self) -> Vec<ScanRuleFile> {
        let first = self.texts.keys().next().cloned().unwrap_or_default();
        let is_common = |folder: &&Path| self.texts.keys().all(|path| path.starts_with(folder));
        let common_folder = first.ancestors().skip(1).find(is_common);
        let depth = common_folder.map_or(0, |folder| folder.components().count());

        let files = self.texts.into_iter().map(|(path, (kind, text))| {
            let parts = path.iter().skip(depth).map(|part| part.to_string_lossy());
            ScanRuleFile { name: Vec::from_iter(parts).join("/"), kind: Some(kind), text }
        });
        files.collect()
    }
}

/// Leaves out hidden entries, such as `.git`.
fn yara_files_below(root: &Path) -> Result<Vec<PathBuf>, CommandError> {
    let mut folders = vec![root.to_owned()];
    let mut files = Vec::new();
    let mut entry_count = 0;

    while let Some(folder) = folders.pop() {
        for entry in folder.read_dir().map_err(|error| unreadable(&folder, &error))? {
            let entry = entry.map_err(|error| unreadable(&folder, &error))?;
            let path = entry.path();
            entry_count += 1;
            if entry_count > MAX_FOLDER_ENTRIES {
                let problem = format!("it has more than {MAX_FOLDER_ENTRIES} files and folders");
                return Err(unreadable(root, &io::Error::other(problem)));
            }

            if entry.file_name().as_encoded_bytes().starts_with(b".") {
                continue;
            }
            if path.is_dir() {
                folders.push(path);
            } else if has_yara_name(&path) {
                files.push(path);
            }
        }
    }

    if files.is_empty() {
        let problem = "it has no file named *.yar, *.yara, *.rule or *.rules";
        return Err(unreadable(root, &io::Error::other(problem)));
    }
    Ok(files)
}

fn read_text(path: &Path, kind: ScanRuleKind) -> io::Result<String> {
    // UTF-16 takes two bytes for most characters.
    let max_bytes = 2 * MAX_RULE_BYTES + 2;
    let mut bytes = Vec::new();
    File::open(path)?.take(max_bytes as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > max_bytes {
        return Err(too_large());
    }

    if kind == ScanRuleKind::Yara && bytes.starts_with(b"YARA") {
        return Err(io::Error::other("it holds compiled rules; use their source"));
    }
    text::decode(bytes)
}

fn included_name(line: &str) -> Option<&str> {
    let quoted = line.trim_start().strip_prefix("include")?.trim_start().strip_prefix('"')?;

    Some(quoted.split_once('"')?.0)
}

fn has_yara_name(path: &Path) -> bool {
    path.file_name().is_some_and(|name| ScanRuleFile::has_yara_name(&name.to_string_lossy()))
}

/// Absolute and without `..`. Links are not followed, because `include` goes by the names.
fn normalized(path: &Path) -> io::Result<PathBuf> {
    let mut normal = PathBuf::new();

    for part in std::path::absolute(path)?.components() {
        if part == Component::ParentDir {
            normal.pop();
        } else {
            normal.push(part);
        }
    }
    Ok(normal)
}

fn too_large() -> io::Error {
    let limit = MAX_RULE_BYTES >> 20;

    io::Error::other(format!(
        "a set of rules has at most {MAX_RULE_FILES} files and {limit} MiB of text; divide it"
    ))
}

fn unreadable(path: &Path, error: &io::Error) -> CommandError {
    CommandError::usage(format!("cannot use {} as rules: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder_with(files: &[(&str, &str)]) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = folder.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        folder
    }

    fn names_of(path: PathBuf) -> Result<Vec<String>, CommandError> {
        let args = RuleFileArgs { rules: vec![path], hashes: Vec::new(), names: Vec::new() };

        Ok(args.read()?.into_iter().map(|file| file.name).collect())
    }

    #[test]
    fn a_folder_gives_its_rules_and_nothing_else() {
        let folder = folder_with(&[
            ("a.yar", ""),
            ("more/b.YARA", ""),
            ("docs/README.md", ""),
            (".git/c.yar", ""),
        ]);

        assert_eq!(names_of(folder.path().to_owned()).unwrap(), ["a.yar", "more/b.YARA"]);
        assert_eq!(names_of(folder.path().join("more/../a.yar")).unwrap(), ["a.yar"]);
        names_of(folder.path().join("docs")).expect_err("no rules");
    }

    #[test]
    fn included_rules_are_sent_along_once_and_other_files_never() {
        let folder = folder_with(&[
            ("own/index.yar", "include \"../common/base.yar\"\r\n include \"../notes.txt\"\r\n"),
            ("common/base.yar", "include \"..\\own\\index.yar\""),
            ("common/unused.yar", ""),
            ("notes.txt", ""),
        ]);

        let names = names_of(folder.path().join("own/index.yar")).unwrap();
        assert_eq!(names, ["common/base.yar", "own/index.yar"]);
    }

    #[test]
    fn a_file_above_the_limit_is_refused() {
        let folder = folder_with(&[("large.yar", &" ".repeat(MAX_RULE_BYTES + 1))]);

        let refusal = names_of(folder.path().join("large.yar")).unwrap_err();
        assert!(refusal.to_string().contains("16 MiB"), "{refusal}");
    }
}
