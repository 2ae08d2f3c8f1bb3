//! Runs the commands of a page as its reader would.

use std::ops::Range;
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
        self.follow_blocks(fabric, page, heading, 0..usize::MAX);
    }

    /// Runs only some of these blocks, for a section whose later steps need an earlier one's result.
    pub(crate) fn follow_blocks(
        &self,
        fabric: &Fabric,
        page: &str,
        heading: &str,
        blocks: Range<usize>,
    ) {
        run(fabric, &format!("{page}, {heading}"), &self.commands_of_blocks(page, heading, blocks));
    }

    /// Runs one of these blocks, whose only command must exit with 1.
    pub(crate) fn follow_to_failure(
        &self,
        fabric: &Fabric,
        page: &str,
        heading: &str,
        block: usize,
    ) {
        let command = self.commands_of_blocks(page, heading, block..block + 1);

        run(fabric, page, &format!("code=0; {} || code=$?; test $code = 1", command.trim()));
    }

    /// Runs the first command in the page's sentences or tables that begins with these words.
    pub(crate) fn follow_inline(&self, fabric: &Fabric, page: &str, start: &str) {
        let text = read_page(page);
        let command = text.split('`').find(|span| span.starts_with(start)).expect(start);
        let words = Vec::from_iter(command.split_whitespace().map(|word| self.replace(word)));
        run(fabric, page, &words.join(" "));
    }

    /// The same commands as a script, for a reader on another machine.
    pub(crate) fn commands(&self, page: &str, heading: &str) -> String {
        self.commands_of_blocks(page, heading, 0..usize::MAX)
    }

    fn commands_of_blocks(&self, page: &str, heading: &str, wanted: Range<usize>) -> String {
        let text = read_page(page);
        let (_, rest) = text.split_once(&format!("# {heading}\n")).expect(heading);
        let section = rest.split("\n##").next().unwrap_or_default();
        let blocks = section.split("```").filter_map(|block| block.strip_prefix("sh\n"));

        let lines: Vec<String> = blocks
            .take(wanted.end)
            .skip(wanted.start)
            .flat_map(str::lines)
            .map(|line| line.split(' ').map(|word| self.replace(word)).collect::<Vec<_>>())
            .map(|words| words.join(" "))
            .collect();
        assert!(!lines.is_empty(), "{heading} has no commands");
        lines.join("\n")
    }
}

/// Runs commands in the fabric's folder. Every one must succeed.
fn run(fabric: &Fabric, source: &str, commands: &str) {
    let script = format!("exec 2>&1\noutrider() {{ \"$PROGRAM\" \"$@\"; }}\n{commands}");
    let mut shell = Command::new("bash");
    shell
        .args(["-eux", "-o", "pipefail", "-c", &script])
        .current_dir(fabric.dir())
        .env("PROGRAM", std::path::absolute(outrider()).expect("a path"))
        .env("OUTRIDER_COORDINATORS", fabric.addresses.join(","))
        .env("OUTRIDER_IDENTITY", fabric.identity(Role::Operator, "op"))
        .stdin(Stdio::null());
    let output = tokio::task::block_in_place(|| shell.output()).expect("bash runs");

    // The pages take their examples of output from here.
    println!("==== {source}\n{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{source}: see the transcript above");
}

/// The text of a page, by its path below `docs`.
pub(super) fn read_page(page: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(page);
    std::fs::read_to_string(path).expect(page)
}

/// A local time such as `22:00` that is hours away, so that a daily schedule starts no job in a test.
pub(super) fn distant_time_of_day() -> String {
    let hour = (jiff::ZonedDateTime::now().hour() + 12) % 24;
    format!("{hour:02}:00")
}
