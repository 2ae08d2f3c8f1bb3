//! Reads the XML and the dates of S3 and Azure.

use jiff::Timestamp;
use jiff::fmt::rfc2822::{DateTimeParser, DateTimePrinter};
use roxmltree::{Document, Node};

/// Reads a document whose root element is `root`; `None` if it is another one, or `read` fails.
pub(super) fn parse<T>(
    body: &[u8],
    root: &str,
    read: impl FnOnce(Node<'_, '_>) -> Option<T>,
) -> Option<T> {
    let document = Document::parse(str::from_utf8(body).ok()?).ok()?;
    Some(document.root_element()).filter(|element| element.has_tag_name(root)).and_then(read)
}

pub(super) fn child<'a, 'i>(node: Node<'a, 'i>, name: &str) -> Option<Node<'a, 'i>> {
    node.children().find(|child| child.has_tag_name(name))
}

/// The text of a child; `None` if it is absent or empty.
pub(super) fn text<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    child(node, name)?.text()
}

/// The last folder of each prefix in a listing with a delimiter. A prefix is the child `name` of an
/// element `entry`.
pub(super) fn folders(list: Node<'_, '_>, entry: &str, name: &str) -> Vec<String> {
    let entries = list.children().filter(|child| child.has_tag_name(entry));
    let prefixes = entries.filter_map(|entry| text(entry, name));
    prefixes.map(|prefix| super::split_last_folder(prefix).1.to_owned()).collect()
}

pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

pub(super) fn timestamp(unix_ms: u64) -> Timestamp {
    Timestamp::from_second((unix_ms / 1000) as i64).unwrap_or(Timestamp::MAX)
}

/// Reads a date in the form of RFC 3339 or of HTTP.
pub(super) fn unix_ms(date: &str) -> Option<u64> {
    let parsed = date.parse().or_else(|_| DateTimeParser::new().parse_timestamp(date));
    u64::try_from(parsed.ok()?.as_millisecond()).ok()
}

pub(super) fn http_date(unix_ms: u64) -> String {
    DateTimePrinter::new().timestamp_to_rfc9110_string(&timestamp(unix_ms)).unwrap_or_default()
}
