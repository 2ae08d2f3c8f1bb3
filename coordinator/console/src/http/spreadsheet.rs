//! CSV (RFC 4180) that spreadsheets open without running anything in it.

use jiff::Timestamp;

use crate::http::error::Failure;

/// Spreadsheets evaluate text that begins with one of these.
const FORMULA: [char; 6] = ['=', '+', '-', '@', '\t', '\r'];
/// Tells Excel that the file is UTF-8.
const MARK: char = '\u{feff}';

/// Whether the parameter `format` asks for CSV instead of JSON.
pub(crate) fn is_wanted(format: &str) -> Result<bool, Failure> {
    match format {
        "" | "json" => Ok(false),
        "csv" => Ok(true),
        other => Err(Failure::bad(format!("`format` is `json` or `csv`, not {other:?}"))),
    }
}

/// A file with a line of headers, which are separated by commas.
pub(crate) fn sheet(headers: &str, rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut out = format!("{MARK}{headers}\r\n");
    for row in rows {
        out.push_str(&row.join(","));
        out.push_str("\r\n");
    }
    out
}

/// A cell that stays text. An apostrophe in front of a formula is the sign for text in all common
/// spreadsheets.
pub(crate) fn text(cell: &str) -> String {
    let sign = if cell.starts_with(FORMULA) { "'" } else { "" };
    format!("\"{sign}{}\"", cell.replace('"', "\"\""))
}

/// A time in UTC.
pub(crate) fn time(unix_ms: Option<u64>) -> String {
    let stamp = unix_ms.and_then(|ms| Timestamp::from_millisecond(i64::try_from(ms).ok()?).ok());
    stamp.map_or_else(String::new, |stamp| stamp.strftime("%Y-%m-%d %H:%M:%S").to_string())
}

/// The day in UTC, such as `2026-12-24`.
pub(crate) fn day(unix_ms: u64) -> String {
    time(Some(unix_ms)).chars().take(10).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_vms_stay_text_in_a_spreadsheet() {
        assert_eq!(text("web"), "\"web\"");
        assert_eq!(
            text("=HYPERLINK(\"http://x\",\"y\")"),
            "\"'=HYPERLINK(\"\"http://x\"\",\"\"y\"\")\""
        );
        for begin in ["+1", "-1", "@SUM(A1)", "\t=1", "\r=1"] {
            assert!(text(begin).starts_with("\"'"), "{begin:?}");
        }
        assert_eq!(text("a,b\nc"), "\"a,b\nc\"", "quotes hold commas and lines together");
        assert_eq!(day(1_798_100_000_000), "2026-12-24");
    }
}
