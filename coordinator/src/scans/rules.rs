//! Checks the rules of a request, packs them for the replicated state, and unpacks them again.

use std::collections::BTreeSet;
use std::io::{self, Read};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use outrider_api::{MAX_RULE_FILES, ScanRuleFile};
use outrider_process::runtime::blocking;
use outrider_proto::error_code::{INTERNAL, RULES_REFUSED};
use outrider_proto::scan::{MAX_RULE_BYTES, RuleCounts, RuleError, RuleFile, ScanError};
use outrider_proto::status::status;
use outrider_state::scans::rules::PackedRules;
use ring::digest::{SHA256, digest};
use tonic::Status;

use crate::frontend::PointScanner;
use crate::leader::Leader;

/// Of one set, compressed. It is one entry of the Raft log.
const MAX_COMPRESSED_BYTES: usize = 4 << 20;
const MAX_FILE_NAME_BYTES: usize = 1024;
/// JSON takes up to six bytes for one of the text.
const MAX_JSON_BYTES: usize = 6 * (MAX_RULE_BYTES + MAX_RULE_FILES * MAX_FILE_NAME_BYTES);
const COMPRESSION_LEVEL: i32 = 9;

/// Rules that have compiled.
pub(crate) struct CheckedRules {
    pub(crate) packed: PackedRules,
    pub(crate) counts: RuleCounts,
    pub(crate) file_names: Vec<String>,
    /// Of their text.
    pub(crate) size_bytes: u64,
}

#[derive(Debug, PartialEq, thiserror::Error)]
enum RuleSetError {
    #[error("there is no file of rules")]
    NoFiles,
    #[error("a set of rules has at most {MAX_RULE_FILES} files, not {0}; use fewer, or join them")]
    TooManyFiles(usize),
    #[error(
        "the rules of one scan have at most {} MiB of text; divide them among several scans",
        MAX_RULE_BYTES >> 20
    )]
    TooLarge,
    #[error(
        "a set of rules has at most {} MiB after compression; divide it into several sets",
        MAX_COMPRESSED_BYTES >> 20
    )]
    TooLargeCompressed,
    #[error("each file of rules needs a name of 1 to {MAX_FILE_NAME_BYTES} bytes")]
    BadName,
    #[error("two files of rules are named {0:?}; rename one")]
    SameName(String),
}

impl From<RuleSetError> for Status {
    fn from(error: RuleSetError) -> Self {
        status(&RULES_REFUSED, error.to_string())
    }
}

/// Has a scanning process compile the files.
pub(crate) async fn check(
    leader: &Leader,
    files: Vec<ScanRuleFile>,
) -> Result<CheckedRules, Status> {
    check_limits(&files)?;
    let _turn = leader.checking_rules.lock().await;

    let packing = blocking::run(move || {
        let mut files = Vec::from_iter(files.into_iter().map(RuleFile::from));
        files.sort_by(|one, other| one.name.cmp(&other.name));
        pack(&files).map(|packed| (files, packed))
    });
    let (files, packed) = packing.await?;
    let file_names = files.iter().map(|file| file.name.clone()).collect();
    let size_bytes = files.iter().map(|file| file.text.len() as u64).sum();

    let scanner = start_scanner(leader, files).await.map_err(|error| match error {
        ScanError::Rules(error) => status(&RULES_REFUSED, error.to_string()),
        other => status(&INTERNAL, format!("the rules were not checked: {other}")),
    })?;
    Ok(CheckedRules { packed, counts: scanner.rule_counts(), file_names, size_bytes })
}

/// Refuses sets that are too large to be used together.
pub(crate) fn check_total(sizes: impl IntoIterator<Item = u64>) -> Result<(), Status> {
    if sizes.into_iter().sum::<u64>() > MAX_RULE_BYTES as u64 {
        return Err(RuleSetError::TooLarge.into());
    }
    Ok(())
}

/// Starts a scanning process with these sets, each with its name.
pub(super) async fn load(
    leader: &Leader,
    sets: Vec<(String, PackedRules)>,
) -> Result<Box<dyn PointScanner>, ScanError> {
    let files = blocking::run(move || join(&sets)).await?;

    start_scanner(leader, files).await
}

async fn start_scanner(
    leader: &Leader,
    files: Vec<RuleFile>,
) -> Result<Box<dyn PointScanner>, ScanError> {
    let unable = || ScanError::Process("this coordinator cannot scan".to_owned());

    leader.scanners.get().ok_or_else(unable)?.start(files).await
}

fn check_limits(files: &[ScanRuleFile]) -> Result<(), RuleSetError> {
    if files.is_empty() {
        return Err(RuleSetError::NoFiles);
    }
    if files.len() > MAX_RULE_FILES {
        return Err(RuleSetError::TooManyFiles(files.len()));
    }
    if files.iter().map(|file| file.text.len()).sum::<usize>() > MAX_RULE_BYTES {
        return Err(RuleSetError::TooLarge);
    }

    let mut names = BTreeSet::new();
    for file in files {
        if !(1..=MAX_FILE_NAME_BYTES).contains(&file.name.len()) {
            return Err(RuleSetError::BadName);
        }
        if !names.insert(&file.name) {
            return Err(RuleSetError::SameName(file.name.clone()));
        }
    }
    Ok(())
}

fn pack(files: &[RuleFile]) -> Result<PackedRules, RuleSetError> {
    let json = serde_json::to_vec(files).expect("its keys are text");
    let compressed = zstd::bulk::compress(&json, COMPRESSION_LEVEL).expect("it writes to memory");
    if compressed.len() > MAX_COMPRESSED_BYTES {
        return Err(RuleSetError::TooLargeCompressed);
    }

    Ok(PackedRules {
        digest: hex::encode(digest(&SHA256, &json)),
        content: BASE64_STANDARD.encode(compressed).into(),
    })
}

fn unpack(packed: &PackedRules) -> io::Result<Vec<RuleFile>> {
    let compressed = BASE64_STANDARD.decode(packed.content.as_bytes()).map_err(io::Error::other)?;
    let mut json = Vec::new();
    zstd::Decoder::new(compressed.as_slice())?
        .take(MAX_JSON_BYTES as u64)
        .read_to_end(&mut json)?;

    Ok(serde_json::from_slice(&json)?)
}

/// The files of all sets. Those of each further set are in a folder of its name, because sets may
/// use the same file names.
fn join(sets: &[(String, PackedRules)]) -> Result<Vec<RuleFile>, ScanError> {
    let mut all_files = Vec::new();
    let mut size_bytes = 0;

    for (position, (name, packed)) in sets.iter().enumerate() {
        let files = unpack(packed).map_err(|error| {
            ScanError::Process(format!("the rules {name:?} cannot be unpacked: {error}"))
        })?;

        for mut file in files {
            if position > 0 {
                file.name = format!("{name}/{}", file.name);
            }
            size_bytes += file.text.len();
            all_files.push(file);
        }
        if size_bytes > MAX_RULE_BYTES {
            let reason = format!("together they have more than {} MiB", MAX_RULE_BYTES >> 20);
            return Err(RuleError::TooCostly { reason }.into());
        }
    }
    Ok(all_files)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(name: &str, text: &str) -> ScanRuleFile {
        ScanRuleFile { name: name.to_owned(), kind: None, text: text.to_owned() }
    }

    fn packed(name: &str, text: &str) -> (String, PackedRules) {
        (name.to_owned(), pack(&[file("rules.yar", text).into()]).unwrap())
    }

    #[test]
    fn sets_come_back_as_they_were_with_distinct_file_names() {
        let sets = [packed("first", "größe \u{0}"), packed("second", "other")];
        assert_ne!(sets[0].1.digest, sets[1].1.digest);

        let expected = [file("rules.yar", "größe \u{0}"), file("second/rules.yar", "other")];
        assert_eq!(join(&sets).unwrap(), expected.map(RuleFile::from));
    }

    #[test]
    fn rules_beyond_a_limit_are_refused() {
        let half = "x".repeat(MAX_RULE_BYTES / 2);
        assert_eq!(check_limits(&[file("a", &half), file("b", &half)]), Ok(()));

        let many = Vec::from_iter((0..=MAX_RULE_FILES).map(|number| file(&number.to_string(), "")));
        for (files, error) in [
            (vec![], RuleSetError::NoFiles),
            (many, RuleSetError::TooManyFiles(MAX_RULE_FILES + 1)),
            (vec![file("a", &half), file("b", &half), file("c", "x")], RuleSetError::TooLarge),
            (vec![file("", "x")], RuleSetError::BadName),
            (vec![file("a", "x"), file("a", "y")], RuleSetError::SameName("a".to_owned())),
        ] {
            assert_eq!(check_limits(&files), Err(error));
        }

        let sets = [packed("a", &half), packed("b", &half), packed("c", "x")];
        assert!(matches!(join(&sets), Err(ScanError::Rules(RuleError::TooCostly { .. }))));
    }
}
