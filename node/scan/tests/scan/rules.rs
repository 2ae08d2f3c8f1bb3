//! Sets of several files of rules.

use outrider_prerequisites::have;
use outrider_proto::scan::RuleError;
use outrider_scan::rules::Rules;

use crate::images::{Scanner, ext4_with, matches, matches_of, rule_file};

fn refusal(files: &[(&str, &str)]) -> RuleError {
    let files = Vec::from_iter(files.iter().map(|(name, text)| rule_file(name, text)));
    Rules::compile(&files).err().expect("they are refused")
}

#[test]
fn an_error_names_its_file_and_line() {
    let valid = "rule a { condition: true }\n";
    let rewritten = "rule a {\n strings: $a = { 01 02\n [-]\n 03 }\n condition: $a and filesize\n}";
    for (text, expected) in [
        ("\r\n\r\nrule b { condition }\r\n", "line 3: syntax error"),
        ("rule b {\n condition: true\n", "line 2: syntax error"),
        (&format!("{valid}{valid}"), "line 2: rule `a` is already declared"),
        (&format!("{rewritten}\nrule b {{ condition: c }}"), "line 7: unknown identifier"),
        ("\nimport \"cuckoo\"", "line 2: unknown import cuckoo"),
        ("\ninclude \"/etc/passwd\"", "line 2: it includes \"/etc/passwd\", which is not among"),
        ("include \"Cargo.toml\"", "line 1: it includes \"Cargo.toml\", which is not among"),
        ("\ninclude \"b.yar\"", "line 2: the includes form a cycle"),
    ] {
        for first in [valid, "\n\n\n\ninclude \"b.yar\""] {
            let error = refusal(&[("a.yar", first), ("b.yar", text)]).to_string();
            assert!(error.starts_with(&format!("b.yar, {expected}")), "{text}: {error}");
        }
    }
}

#[test]
fn a_set_that_can_match_nothing_is_refused() {
    let private = ("a.yar", "private rule a { condition: true }");
    for files in [&[][..], &[private], &[("a.yar", ""), ("hashes", "# none"), ("names", "\n")]] {
        assert_eq!(refusal(files), RuleError::Empty);
    }
}

#[test]
fn each_file_is_a_namespace_with_the_files_that_it_includes() {
    if !have(&["mke2fs"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let image = ext4_with(dir.path(), &[("one", b"1"), ("two", b"22"), ("three.exe", b"MZ3")]);

    let scanner = Scanner::new(&[
        ("set/lib/small.yar", "rule tool { condition: is_small }"),
        ("other/lib/small.yar", "rule tool { condition: filesize == 2 }"),
        (
            "set/index.yar",
            "\u{feff}private rule is_small { condition: filesize == 1 }
             include \"./lib/small.yar\"",
        ),
        ("never.yar", "global private rule never { condition: false } rule a { condition: true }"),
        (
            "type.yar",
            "import \"console\" rule program { condition: filetype == \"EXE\" and console.log(1) }",
        ),
    ]);
    let expected = matches(&[("tool", "/one"), ("tool", "/two"), ("program", "/three.exe")]);
    assert_eq!(matches_of(&scanner.scan(&image)), expected);
}
