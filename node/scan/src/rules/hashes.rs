//! Lists of the hashes of files, in the forms in which tools and vendors write them.

use std::collections::HashSet;

use outrider_proto::scan::{RuleError, RuleFile};
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};

use super::{invalid, list_lines};

/// The lines that `Get-FileHash | Format-List` and `certutil -hashfile` print around a hash.
const LABELS: [&str; 6] =
    ["Algorithm ", "Path ", "CertUtil:", "MD5 hash of ", "SHA1 hash of ", "SHA256 hash of "];
/// A word with this many hexadecimal digits is meant as a hash.
const MIN_DIGITS: usize = 24;

#[derive(Default)]
pub(crate) struct HashList {
    md5: HashSet<[u8; 16]>,
    sha1: HashSet<[u8; 20]>,
    sha256: HashSet<[u8; 32]>,
}

/// The hashes of one file that a list needs, while the file is read.
pub(crate) struct Digests<'a> {
    list: &'a HashList,
    md5: Option<md5::Context>,
    sha1: Option<Context>,
    sha256: Option<Context>,
}

impl HashList {
    /// Takes each hash of each line. Lines before the first hash are a header.
    pub(super) fn add(&mut self, file: &RuleFile) -> Result<(), RuleError> {
        const EXPECTED: &str = "expected an MD5, SHA-1 or SHA-256 hash, which has 32, 40 or 64 \
                                hexadecimal digits; a comment begins with #";
        let mut first_line = None;
        let mut has_hash = false;

        for (number, line) in list_lines(file) {
            if LABELS.iter().any(|label| line.starts_with(label)) {
                continue;
            }
            first_line.get_or_insert(number);

            let words = || line.split(|c: char| !c.is_ascii_alphanumeric());
            let digits = |word: &str| word.bytes().filter(u8::is_ascii_hexdigit).count();
            if words().filter(|word| self.insert(word)).count() > 0 {
                has_hash = true;
            } else if has_hash || words().any(|word| digits(word) >= MIN_DIGITS) {
                return Err(invalid(file, number, EXPECTED));
            }
        }

        match first_line {
            Some(number) if !has_hash => Err(invalid(file, number, EXPECTED)),
            _ => Ok(()),
        }
    }

    /// Whether the word is a hash.
    fn insert(&mut self, word: &str) -> bool {
        fn insert_into<const N: usize>(set: &mut HashSet<[u8; N]>, digits: &str) -> bool {
            let mut hash = [0; N];
            hex::decode_to_slice(digits, &mut hash).map(|()| set.insert(hash)).is_ok()
        }

        let digits = word.strip_prefix("0x").unwrap_or(word);
        insert_into(&mut self.md5, digits)
            || insert_into(&mut self.sha1, digits)
            || insert_into(&mut self.sha256, digits)
    }

    pub(crate) fn count(&self) -> u64 {
        (self.md5.len() + self.sha1.len() + self.sha256.len()) as u64
    }

    pub(crate) fn digests(&self) -> Digests<'_> {
        Digests {
            list: self,
            md5: (!self.md5.is_empty()).then(md5::Context::new),
            sha1: (!self.sha1.is_empty()).then(|| Context::new(&SHA1_FOR_LEGACY_USE_ONLY)),
            sha256: (!self.sha256.is_empty()).then(|| Context::new(&SHA256)),
        }
    }
}

impl Digests<'_> {
    pub(crate) fn update(&mut self, bytes: &[u8]) {
        if let Some(md5) = &mut self.md5 {
            md5.consume(bytes);
        }
        for context in self.sha1.iter_mut().chain(&mut self.sha256) {
            context.update(bytes);
        }
    }

    /// The strongest hash of the file that is in the list, in lower case. Vendors often list all
    /// three for one file.
    pub(crate) fn listed_hash(self) -> Option<String> {
        let list = self.list;
        let sha256 = self.sha256.map(Context::finish);
        let sha1 = self.sha1.map(Context::finish);
        let md5 = self.md5.map(|context| context.finalize().0);

        (sha256.filter(|hash| list.sha256.contains(hash.as_ref())).map(hex::encode))
            .or_else(|| sha1.filter(|hash| list.sha1.contains(hash.as_ref())).map(hex::encode))
            .or_else(|| md5.filter(|hash| list.md5.contains(hash)).map(hex::encode))
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::scan::RuleKind;

    use super::*;

    // Of "abc", from RFC 1321 and FIPS 180.
    const MD5: &str = "900150983cd24fb0d6963f7d28e17f72";
    const SHA1: &str = "a9993e364706816aba3e25717850c26c9cd0d89d";
    const SHA2: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

    fn list(text: String) -> Result<HashList, RuleError> {
        let mut list = HashList::default();
        list.add(&RuleFile { name: "list".into(), kind: RuleKind::Hashes, text })?;
        Ok(list)
    }

    #[test]
    fn lists_are_taken_as_tools_and_vendors_write_them() {
        let upper = SHA2.to_uppercase();
        for (text, expected) in [
            (format!("\u{feff}{MD5}"), MD5),
            (format!("# tools\r\n\r\n{SHA1} *tool.exe\r\n"), SHA1),
            (format!("// tools\r{SHA1};a tool\r"), SHA1),
            (format!("\\{SHA2}  a\\nb\n"), SHA2),
            (format!(";{SHA1};a tool\n"), SHA1),
            (format!("MD5 (tool) = {MD5}\n"), MD5),
            (format!("\"seen\",\"md5\",\"sha256\"\n\"2026-01-01\",\"{MD5}\",\"{upper}\"\n"), SHA2),
            (format!("Algorithm  Hash  Path\n---------  ----  ----\nSHA256  {upper}  C:\\a"), SHA2),
            (format!("Algorithm : SHA256\nHash      : {upper}\nPath      : C:\\a\n"), SHA2),
            (format!("SHA1 hash of a:\n{SHA1}\nCertUtil: -hashfile command completed"), SHA1),
        ] {
            let list = list(text.clone()).expect(&text);
            let listed = |content: &[u8]| {
                let mut digests = list.digests();
                digests.update(content);
                digests.listed_hash()
            };

            assert_eq!(listed(b"abc").as_deref(), Some(expected), "{text}");
            assert_eq!(listed(b"abd"), None, "{text}");
        }
    }

    #[test]
    fn a_damaged_hash_is_refused_with_its_line() {
        for (text, expected) in [
            (format!("{}\n{MD5}", &SHA2[1..]), 1),
            (format!("g{}\n{MD5}", &SHA2[1..]), 1),
            (format!("{MD5}\r\n\r\n{SHA2}{SHA2}"), 3),
            (format!("{MD5}\ntool.exe"), 2),
            ("# names\ntool.exe\n".to_owned(), 2),
        ] {
            let error = list(text.clone()).err();
            let is_named =
                matches!(error, Some(RuleError::Invalid { line, .. }) if line == expected);
            assert!(is_named, "{text}: {error:?}");
        }
    }
}
