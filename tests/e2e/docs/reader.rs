//! Runs the commands of a page as its reader would.

use std::path::Path;
use std::process::{Command, Stdio};

use outrider_proto::role::Role;
use outrider_tests::Fabric;
use outrider_tests::binary::outrider;

/// The words that a reader replaces in the commands, each with its replacement.
pub(crate) struct Reader(pub(crate) Vec<(&'static str, String)>);

impl Reader {
    /// The latest replacement counts.
    fn replace(&self, word: &str) -> String {
        let own = self.0.iter().rfind(|(of, _)| *of == word);
        own.map_or_else(|| word.to_owned(), |(_, own)| format!("'{own}'"))
    }

    /// Runs the `sh` blocks between a heading and the next one, in the fabric's folder. Every
    /// command must succeed.
    pub(crate) fn follow(&self, fabric: &Fabric, page: &str, heading: &str) {
        let commands = self.commands(page, heading);
        let script = format!("outrider() {{ \"$PROGRAM\" \"$@\"; }}\n{commands}");
        let mut shell = Command::new("bash");
        shell
            .args(["-eux", "-o", "pipefail", "-c", &script])
            .current_dir(fabric.dir())
            .env("PROGRAM", std::path::absolute(outrider()).expect("a path"))
            .env("OUTRIDER_COORDINATORS", fabric.addresses.join(","))
            .env("OUTRIDER_IDENTITY", fabric.identity(Role::Operator, "op"))
            .stdin(Stdio::null());
        let output = tokio::task::block_in_place(|| shell.output()).expect("bash runs");
        let printed = [output.stdout, output.stderr].concat();
        let printed = String::from_utf8_lossy(&printed);
        assert!(output.status.success(), "{page}, {heading}:\n{printed}");
    }

    /// The same commands as a script, for a reader on another machine.
    pub(crate) fn commands(&self, page: &str, heading: &str) -> String {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(page);
        let text = std::fs::read_to_string(path).expect(page);
        let (_, rest) = text.split_once(&format!("# {heading}\n")).expect(heading);
        let section = rest.split("\n##").next().unwrap_or_default();
        let blocks = section.split("```").filter_map(|block| block.strip_prefix("sh\n"));
        let lines: Vec<String> = blocks
            .flat_map(str::lines)
            .map(|line| line.split(' ').map(|word| self.replace(word)).collect::<Vec<_>>())
            .map(|words| words.join(" "))
            .collect();
        assert!(!lines.is_empty(), "{heading} has no commands");
        lines.join("\n")
    }
}
