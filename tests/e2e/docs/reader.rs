//! Runs the commands of a page as its reader would.

use std::path::Path;

use outrider_tests::Fabric;
use outrider_tests::command::cli;

/// The words that a reader replaces in the commands, each with its replacement.
pub(crate) struct Reader(pub(crate) Vec<(&'static str, String)>);

impl Reader {
    /// The latest replacement counts.
    pub(crate) fn replace<'a>(&'a self, word: &'a str) -> &'a str {
        self.0.iter().rfind(|(of, _)| *of == word).map_or(word, |(_, own)| own)
    }

    /// Runs the commands of a section, up to its first subsection.
    pub(crate) fn follow(&self, fabric: &Fabric, page: &str, heading: &str) {
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(page);
        let page = std::fs::read_to_string(page).expect("the page");
        let (_, rest) = page.split_once(&format!("\n## {heading}\n")).expect(heading);
        let section = rest.split("\n##").next().unwrap_or_default();
        let blocks = section.split("```").skip(1).step_by(2);
        let lines: Vec<&str> = blocks.flat_map(|block| block.trim().lines().skip(1)).collect();
        assert!(!lines.is_empty(), "{heading} has no commands");
        for line in lines {
            let command = line.trim().strip_prefix("outrider ").expect(line);
            let outcome =
                cli(fabric, &command.split(' ').map(|word| self.replace(word)).collect::<Vec<_>>());
            assert_eq!(outcome.code, Some(0), "{line}: {outcome:?}");
        }
    }
}
