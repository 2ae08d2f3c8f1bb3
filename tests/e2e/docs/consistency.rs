//! Documents that must agree with the code.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use outrider_proto::error_code::ALL;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).to_owned()
}

/// `docs/reference/errors.md` is generated. After a change to the codes, run this test with
/// `OUTRIDER_DOCS=write`.
#[test]
fn every_error_code_is_documented() {
    let mut page = String::from(
        "# Error codes\n\nGenerated from `proto/src/error_code.rs`.\n\n## Hosts and storage\n\n\
         | code | class | what it means | what to do |\n| --- | --- | --- | --- |\n",
    );
    let mut requests = String::from(
        "\n## Coordinators\n\nThe answer says what to do.\n\n\
         | code | class | what it means |\n| --- | --- | --- |\n",
    );
    let mut all = Vec::from_iter(ALL);
    all.sort_by_key(|it| it.code);
    for code in all {
        let row = format!("| `{}` | {:?} | {} |", code.code, code.class, code.meaning);
        let _ = match code.code.starts_with("OUT-C") {
            true => writeln!(requests, "{row}"),
            false => writeln!(page, "{row} {} |", code.remedy),
        };
    }
    page += &requests;
    let path = root().join("docs/reference/errors.md");
    if std::env::var("OUTRIDER_DOCS").as_deref() == Ok("write") {
        std::fs::write(&path, &page).expect("docs folder is writable");
    }
    let found =
        std::fs::read_to_string(&path).expect("docs/reference/errors.md is in the repository");
    assert_eq!(
        found, page,
        "docs/reference/errors.md is out of date: OUTRIDER_DOCS=write cargo test"
    );
}

/// Every path in backquotes on the architecture page must exist.
#[test]
fn the_code_map_names_only_files_that_exist() {
    let page = std::fs::read_to_string(root().join("docs/architecture.md"))
        .expect("docs/architecture.md is in the repository");
    let mut checked = 0;
    for word in page.split('`').skip(1).step_by(2) {
        let is_path = word.contains('/')
            && !word.contains(char::is_whitespace)
            && [
                "node/",
                "proto/",
                "storage/",
                "coordinator/",
                "tests/",
                "tools/",
                "src/",
                "charts/",
                "docs/",
            ]
            .iter()
            .any(|top| word.starts_with(top));
        if is_path {
            checked += 1;
            assert!(
                root().join(word).exists(),
                "docs/architecture.md names `{word}`, which is gone"
            );
        }
    }
    assert!(checked > 20, "the code map lost its paths");
}

/// Relative links between pages must have a target.
#[test]
fn links_between_documents_lead_somewhere() {
    for page in pages() {
        let text = std::fs::read_to_string(&page).expect("page is readable");
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let target = link.split('#').next().unwrap_or_default();
            if target.is_empty() || target.contains("://") || target.starts_with("mailto:") {
                continue;
            }
            let folder = page.parent().expect("a page has a folder");
            assert!(folder.join(target).exists(), "{} links to {target}", page.display());
        }
    }
}

#[test]
fn the_index_lists_every_page() {
    let docs = root().join("docs");
    let internals = docs.join("internals");
    let mut pages = Vec::new();
    collect(&docs, &mut pages);

    for page in pages.iter().filter(|page| !page.ends_with("README.md")) {
        let folder = if page.starts_with(&internals) { &internals } else { &docs };
        let index = folder.join("README.md");
        let links = std::fs::read_to_string(&index).expect("the index is readable");
        let name = page.strip_prefix(folder).expect("a page").to_string_lossy().replace('\\', "/");
        assert!(links.contains(&format!("]({name}")), "{} lacks {name}", index.display());
    }
}

/// The README and all pages of the manual.
pub(super) fn pages() -> Vec<PathBuf> {
    let mut pages = vec![root().join("README.md")];
    collect(&root().join("docs"), &mut pages);
    pages
}

fn collect(folder: &Path, pages: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).expect("docs folder is readable") {
        let path = entry.expect("entry is readable").path();
        if path.is_dir() {
            collect(&path, pages);
        } else if path.extension().is_some_and(|e| e == "md") {
            pages.push(path);
        }
    }
}

/// Monitoring relies on the event numbers, so the page must match the code.
#[test]
fn every_event_of_a_host_is_documented() {
    let page = std::fs::read_to_string(root().join("docs/operations/hosts.md"))
        .expect("docs/operations/hosts.md is in the repository");
    for (id, kind, meaning) in outrider_process::telemetry::host_events::ALL {
        let line = format!("| {id} | {kind:?} | {meaning} |");
        assert!(page.contains(&line), "docs/operations/hosts.md lacks {line}");
    }
}

/// A warning that is printed by hand may be about a risk, and would not stop the command.
#[test]
fn only_the_function_for_notes_prints_a_warning_to_standard_error() {
    let mut folders =
        Vec::from(["src", "coordinator", "node", "storage", "proto"].map(|it| root().join(it)));
    let mut printers = Vec::new();

    while let Some(folder) = folders.pop() {
        for entry in folder.read_dir().expect("a folder of sources") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let source = std::fs::read_to_string(&path).expect("a source file");
                let code = String::from_iter(source.split_whitespace());
                printers.extend(code.contains("eprintln!(\"warning").then_some(path));
            }
        }
    }
    assert_eq!(printers, [root().join("proto/terminal/src/output.rs")]);
}
