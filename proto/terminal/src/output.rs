//! Standard output: tables for people, JSON for scripts. Messages go to standard error.

use std::borrow::Cow;
use std::fmt;
use std::io::{ErrorKind, IsTerminal, Write};
use std::time::{SystemTime, UNIX_EPOCH};

use indicatif::{ProgressBar, ProgressStyle};
use outrider_proto::risk::Risk;
use serde::Serialize;
use serde_json::Value;

use crate::CommandError;
pub use crate::table::{Table, fields, right, summary, table};
pub use crate::text::{block, error_block, error_line, line, plain, status_line};

/// Writes a line to standard output. When the reader has closed the pipe, the command exits
/// quietly, as other tools do.
pub(crate) fn write(text: &str) {
    write_part(format_args!("{text}\n"));
}

fn write_part(text: fmt::Arguments<'_>) {
    if let Err(error) = std::io::stdout().lock().write_fmt(text) {
        if error.kind() != ErrorKind::BrokenPipe {
            eprintln!("error: cannot write to standard output: {error}");
            std::process::exit(1);
        }
        std::process::exit(0);
    }
}

/// Notes the entries that `option` drops by replacing a list. It writes to standard error, also with
/// `--json`, whose answer has only the new list.
pub fn warn_of_dropped_entries(option: &str, old_list: &[String], new_list: &[String]) {
    if let Some(text) = dropped_entries(option, old_list, new_list) {
        note(text);
    }
}

/// A list that an option replaces.
#[derive(Debug, Clone, Copy)]
pub struct ListEdit<'l> {
    /// The option that gives the new entries.
    pub option: &'l str,
    /// The stored entries.
    pub old: &'l [String],
    /// Those that take their place.
    pub new: &'l [String],
    /// Entries of one kind stand in for each other, as one time of day does for another.
    pub kind: fn(&str) -> &str,
}

impl ListEdit<'_> {
    /// Whoever gives fewer entries of a kind may have meant to add them, so that needs `--replace` or
    /// another `accepting_option`. Emptying a list and changing a value are deliberate.
    ///
    /// # Errors
    /// The risk is not accepted.
    pub fn accept(
        self,
        accepting_option: &'static str,
        has_option: bool,
    ) -> Result<(), CommandError> {
        let Some(text) = dropped_entries(self.option, self.old, self.new) else { return Ok(()) };

        if self.loses_a_kind() {
            accept(Risk::new(text.clone(), accepting_option), has_option)?;
        }
        note(text);
        Ok(())
    }

    fn loses_a_kind(&self) -> bool {
        let count = |list: &[String], entry: &str| {
            list.iter().filter(|it| (self.kind)(it) == (self.kind)(entry)).count()
        };

        self.new.iter().any(|entry| !entry.is_empty())
            && self.old.iter().any(|entry| count(self.new, entry) < count(self.old, entry))
    }
}

fn dropped_entries(option: &str, old_list: &[String], new_list: &[String]) -> Option<String> {
    let dropped = old_list.iter().filter(|entry| !new_list.contains(entry));
    let entries = Vec::from_iter(dropped.map(|entry| format!("\"{}\"", plain(entry))));

    (!entries.is_empty()).then(|| {
        format!(
            "{option} replaces the whole list, and drops {}; name each entry that is to stay",
            entries.join(", ")
        )
    })
}

/// Prints one JSON value on one line.
pub fn json(value: &impl Serialize) {
    write(&ascii(&to_json(value)));
}

/// Prints one JSON value, indented for people who edit it.
///
/// # Errors
/// The value has no JSON form.
pub fn indented_json(value: &impl Serialize) -> serde_json::Result<()> {
    write(&ascii(&serde_json::to_string_pretty(value)?));
    Ok(())
}

/// Escapes all characters of a JSON text that are not ASCII. Windows PowerShell decodes a program's
/// output with the console's code page, which would turn `ü` into two other characters.
fn ascii(json: &str) -> Cow<'_, str> {
    if json.is_ascii() {
        return json.into();
    }

    let mut escaped = String::with_capacity(json.len());
    for unit in json.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii() => escaped.push(byte.into()),
            _ => escaped.push_str(&format!("\\u{unit:04x}")),
        }
    }
    escaped.into()
}

/// Prints the result of a command: one object with the key `ok` and the fields of `fields`.
pub fn result(ok: bool, fields: &impl Serialize) {
    #[derive(Serialize)]
    struct CommandOutput<'a, T> {
        ok: bool,
        #[serde(flatten)]
        fields: &'a T,
    }
    json(&CommandOutput { ok, fields });
}

/// Prints a successful [`result`] whose only field is a list that need not fit into memory. Each
/// item is a JSON text.
///
/// # Errors
/// That of an item. The output is then incomplete.
pub fn list_result<E>(key: &str, items: impl Iterator<Item = Result<String, E>>) -> Result<(), E> {
    write_part(format_args!("{{\"ok\":true,{}:[", Value::from(key)));
    for (number, item) in items.enumerate() {
        let separator = if number == 0 { "" } else { "," };
        write_part(format_args!("{separator}{}", ascii(&item?)));
    }

    write("]}");
    Ok(())
}

/// A [`result`] with a list whose items are printed as they come. `ok` is its last key.
pub struct StreamedResult {
    has_items: bool,
}

impl StreamedResult {
    /// Begins the result with the list.
    #[must_use]
    pub fn begin(key: &str) -> Self {
        write_part(format_args!("{{{}:[", Value::from(key)));
        Self { has_items: false }
    }

    /// Prints the next item.
    pub fn push(&mut self, item: &impl Serialize) {
        let separator = if self.has_items { "," } else { "" };
        write_part(format_args!("{separator}{}", ascii(&to_json(item))));
        self.has_items = true;
    }

    /// Ends it with the fields of a non-empty object.
    pub fn finish(self, ok: bool, fields: &impl Serialize) {
        let object = to_json(fields);
        write(&format!("],{},\"ok\":{ok}}}", ascii(&object[1..object.len() - 1])));
    }
}

/// Exits if the value has no JSON form, as for a path that is not Unicode.
fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_else(|error| {
        eprintln!(
            "error: the command has finished, but its result cannot be written as JSON: {error}"
        );
        std::process::exit(1)
    })
}

/// Prints a non-empty JSON object with one more key for a long list. Each item becomes text at once,
/// which takes far less memory than its tree.
pub fn json_with_list(
    object: &impl Serialize,
    key: &str,
    items: impl Iterator<Item = impl Serialize>,
) {
    let mut text = to_json(object);
    text.pop();
    text.push_str(&format!(",{}:[", Value::from(key)));
    for (number, item) in items.enumerate() {
        text.push_str(if number == 0 { "" } else { "," });
        text.push_str(&to_json(&item));
    }
    write(&ascii(&(text + "]}")));
}

/// Formats a size, such as "1.5 GiB"; exact below 1 KiB.
pub fn bytes(n: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut value = n as f64;
    let mut unit = 0;
    while value >= 1023.95 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 { format!("{n} B") } else { format!("{value:.1} {}", UNITS[unit]) }
}

/// Prints a note to standard error. It only informs: what means a loss, wrong data, a leak or harm to
/// production is a [`Risk`], and goes to [`accept`].
pub fn note(text: impl fmt::Display) {
    eprintln!("warning: {}", plain(&text.to_string()));
}

/// Continues only if the command has the risk's option, or if a person at a terminal agrees.
///
/// # Errors
/// The risk is not accepted.
pub fn accept(risk: Risk, has_option: bool) -> Result<(), CommandError> {
    let Err(refusal) = risk.unless(has_option) else { return Ok(()) };

    if std::io::stdin().is_terminal() && std::io::stderr().is_terminal() {
        eprint!("{}. Continue? [y/N] ", plain(&refusal.harm));
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer)?;
        if ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
            return Ok(());
        }
    }
    Err(tonic::Status::from(refusal).into())
}

/// Formats a ratio, such as "2.4 : 1"; a dash when there is nothing to compare.
pub fn ratio(whole: u64, part: u64) -> String {
    if part == 0 { "-".to_owned() } else { format!("{:.1} : 1", whole as f64 / part as f64) }
}

/// A point in time in the local time zone, with its name; `-` for never.
pub fn time(unix_ms: u64) -> String {
    if unix_ms == 0 {
        return "-".to_owned();
    }
    i64::try_from(unix_ms)
        .ok()
        .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok())
        .map_or_else(
            || "-".to_owned(),
            |t| {
                t.to_zoned_datetime(jiff::tz::TimeZone::system())
                    .strftime("%Y-%m-%d %H:%M:%S %Z")
                    .to_string()
            },
        )
}

/// A point in time to the millisecond, in a form that options take.
pub fn exact_time(unix_ms: u64) -> String {
    let time = jiff::Timestamp::from_millisecond(unix_ms.cast_signed()).unwrap_or_default();
    time.to_zoned_datetime(jiff::tz::TimeZone::system()).strftime("%FT%T%.3f%:z").to_string()
}

/// The time, Unix milliseconds.
pub fn now() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// Formats an age, such as "12 s ago" or "3 min ago".
pub fn ago(unix_ms: u64) -> String {
    if unix_ms == 0 {
        return "never".to_owned();
    }
    let ago = now().saturating_sub(unix_ms) / 1000;
    match ago {
        0..120 => format!("{ago} s ago"),
        120..7200 => format!("{} min ago", ago / 60),
        7200..172_800 => format!("{} h ago", ago / 3600),
        _ => format!("{} d ago", ago / 86_400),
    }
}

/// Formats a duration, such as "1.2 s" or "3 h 20 min".
pub fn millis(ms: u64) -> String {
    let two = |n: u64, base: u64, large: &str, small: &str| match n % base {
        0 => format!("{} {large}", n / base),
        rest => format!("{} {large} {rest} {small}", n / base),
    };
    match ms / 1000 {
        0 => format!("{ms} ms"),
        1..120 => format!("{:.1} s", ms as f64 / 1000.0),
        seconds @ 120..3600 => two(seconds, 60, "min", "s"),
        seconds @ 3600..86_400 => two(seconds / 60, 60, "h", "min"),
        seconds => two(seconds / 3600, 24, "d", "h"),
    }
}

/// The text, or `-` if it is empty.
pub fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

/// A bar with rate and time left, on a terminal.
pub fn bar() -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let template =
        "{bar:40} {binary_bytes} of {binary_total_bytes}, {binary_bytes_per_sec}, {eta} left";
    let style =
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(0).with_style(style)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_short_and_exact_when_small() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(1 << 20), "1.0 MiB");
        assert_eq!(bytes(1_048_550), "1.0 MiB", "never 1024.0 KiB");
        assert_eq!(bytes(3 << 40), "3.0 TiB");
        assert_eq!(ratio(10, 4), "2.5 : 1");
        assert_eq!(ratio(10, 0), "-");
    }

    #[test]
    fn a_duration_has_at_most_two_units() {
        let shown = [999, 1_200, 125_000, 7_200_000, 2_145_602_500].map(millis);
        assert_eq!(shown, ["999 ms", "1.2 s", "2 min 5 s", "2 h", "24 d 20 h"]);
    }

    #[test]
    fn only_fewer_entries_of_a_kind_are_a_risk() {
        let is_risk = |old: &[&str], new: &[&str]| {
            let [old, new] =
                [old, new].map(|list| Vec::from_iter(list.iter().map(|&it| it.into())));
            ListEdit { option: "--x", old: &old, new: &new, kind: |it| &it[..1] }.loses_a_kind()
        };

        assert!(is_risk(&["a1"], &["b1"]) && is_risk(&["a1", "a2"], &["a3"]));
        assert!(!is_risk(&["a1"], &["a2", "b1"]) && !is_risk(&["a1", "b1"], &[]));
    }
}
