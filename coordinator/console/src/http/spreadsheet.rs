//! CSV (RFC 4180) that spreadsheets open without running anything in it.

use csv::{QuoteStyle, Terminator, WriterBuilder};
use jiff::Timestamp;

/// Spreadsheets evaluate text that begins with one of these.
const FORMULA_STARTS: [char; 6] = ['=', '+', '-', '@', '\t', '\r'];
/// Tells Excel that the file is UTF-8.
const BYTE_ORDER_MARK: &str = "\u{feff}";

/// A CSV file.
pub(crate) struct Spreadsheet {
    pub(super) file_name: String,
    pub(super) content: Vec<u8>,
}

impl Spreadsheet {
    /// The file `outrider-NAME-DAY.csv`. Its cells stay text: a formula gets an apostrophe in front,
    /// which marks text in all common spreadsheets.
    pub(crate) fn new<const COLUMNS: usize>(
        name: &str,
        now_ms: u64,
        headers: [&str; COLUMNS],
        rows: impl Iterator<Item = [String; COLUMNS]>,
    ) -> Self {
        const IN_MEMORY: &str = "rows of equal length are written to memory";
        let head = format!("{BYTE_ORDER_MARK}{}\r\n", headers.join(","));
        let mut builder = WriterBuilder::new();
        // Quotes also hold a cell together where the list separator is a semicolon.
        builder.terminator(Terminator::CRLF).quote_style(QuoteStyle::NonNumeric);
        let mut writer = builder.from_writer(head.into_bytes());
        let as_text =
            |cell: String| if cell.starts_with(FORMULA_STARTS) { format!("'{cell}") } else { cell };
        rows.for_each(|row| writer.write_record(row.map(as_text)).expect(IN_MEMORY));
        let file_name = format!("outrider-{name}-{}.csv", day(now_ms));
        Self { file_name, content: writer.into_inner().expect(IN_MEMORY) }
    }
}

/// A time in UTC.
pub(crate) fn time(unix_ms: Option<u64>) -> String {
    let stamp = unix_ms.and_then(|ms| Timestamp::from_millisecond(i64::try_from(ms).ok()?).ok());
    stamp.map_or_else(String::new, |stamp| stamp.strftime("%Y-%m-%d %H:%M:%S").to_string())
}

/// The day in UTC, such as `2026-12-24`.
fn day(unix_ms: u64) -> String {
    time(Some(unix_ms)).chars().take(10).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_vms_stay_text_in_a_spreadsheet() {
        let sheet = |cell: &str| {
            Spreadsheet::new("vms", 1_798_100_000_000, ["VM"], [[cell.to_owned()]].into_iter())
        };
        let written = |cell: &str| {
            let content = String::from_utf8(sheet(cell).content).expect("UTF-8");
            content.strip_prefix("\u{feff}VM\r\n").expect("the headers").trim_end().to_owned()
        };
        assert_eq!(written("web;=1"), "\"web;=1\"");
        assert_eq!(written("17"), "17");
        assert_eq!(
            written("=HYPERLINK(\"http://x\",\"y\")"),
            "\"'=HYPERLINK(\"\"http://x\"\",\"\"y\"\")\""
        );
        for formula in ["+1", "-1", "@SUM(A1)", "\t=1", "\r=1"] {
            assert!(written(formula).starts_with("\"'"), "{formula:?}");
        }
        assert_eq!(written("a,b\nc"), "\"a,b\nc\"", "quotes hold commas and lines together");
        assert_eq!(sheet("").file_name, "outrider-vms-2026-12-24.csv");
    }
}
