//! Tables and lists of fields, fitted to the terminal.

use std::io::IsTerminal;

use comfy_table::{CellAlignment, ColumnConstraint, ContentArrangement, Width, presets};

use crate::text::{block, plain};

/// Columns up to this width are never wrapped; wider ones are wrapped down to it.
const MAX_UNWRAPPED_WIDTH: u16 = 24;
const GAP: u16 = 2;
const MAX_SUMMARY_CHARS: usize = 60;

/// It cannot be an argument of `println!`, which would escape its line breaks.
#[derive(Debug)]
#[must_use]
pub struct Table(comfy_table::Table);

impl Table {
    /// Prints it to standard output.
    pub fn print(&self) {
        block(&self.0);
    }

    /// Prints it without spaces at the ends of its lines.
    pub fn print_trimmed(&self) {
        block(self.0.trim_fmt());
    }

    /// Prints it without its header, to continue an earlier table.
    pub fn print_rows(&self) {
        let text = self.0.to_string();
        block(text.split_once('\n').map_or(text.as_str(), |(_, rows)| rows));
    }
}

/// A table without borders: readable on a terminal, and easy to `cut` in a pipe. The most important
/// columns come first, because a narrow terminal leaves out the last ones.
pub fn table<const N: usize>(headers: [&str; N], rows: Vec<[String; N]>) -> Table {
    let is_terminal = std::io::stdout().is_terminal();
    let mut table = comfy_table::Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(headers.map(str::to_uppercase));
    for row in rows {
        table.add_row(row.map(|cell| cell_text(&cell, is_terminal)));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, GAP));
    }
    if let Some(width) = table.width().filter(|_| is_terminal) {
        let hidden: Vec<_> = fit(&mut table, width).into_iter().map(|at| headers[at]).collect();
        if !hidden.is_empty() {
            eprintln!("not shown in this narrow terminal: {}", hidden.join(", "));
        }
    }
    Table(table)
}

/// Wraps long texts. If that is not enough, hides empty columns and then the last ones. Returns the
/// hidden columns that have content.
fn fit(table: &mut comfy_table::Table, width: u16) -> Vec<usize> {
    let content = table.column_max_content_widths();
    let needed = |at: usize| content[at].min(MAX_UNWRAPPED_WIDTH) + GAP;
    let is_empty = |at: usize| table.column_cells_iter(at).flatten().all(|c| c.content() == "-");
    let (empty, filled): (Vec<_>, Vec<_>) = (1..content.len()).rev().partition(|at| is_empty(*at));
    let mut total: u16 = (0..content.len()).map(needed).sum();
    let mut hidden = Vec::new();
    for at in empty.iter().chain(&filled) {
        if total > width {
            total -= needed(*at);
            hidden.push(*at);
        }
    }
    table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    table.set_constraints((0..content.len()).map(|at| match content[at] {
        _ if hidden.contains(&at) => ColumnConstraint::Hidden,
        ..=MAX_UNWRAPPED_WIDTH => ColumnConstraint::ContentWidth,
        _ => ColumnConstraint::LowerBoundary(Width::Fixed(needed(at))),
    }));
    hidden.into_iter().rev().filter(|at| filled.contains(at)).collect()
}

/// On a terminal, where a table has little room, ids have their first 8 characters, which all
/// commands accept.
fn cell_text(cell: &str, short: bool) -> String {
    let is_id = short && cell.len() == 36 && uuid::Uuid::try_parse(cell).is_ok();
    if is_id { cell[..8].to_owned() } else { plain(cell).into_owned() }
}

/// Right-aligns the given columns, for numbers.
pub fn right(mut table: Table, columns: &[usize]) -> Table {
    for &index in columns {
        if let Some(column) = table.0.column_mut(index) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

/// The beginning of a long text, for a list whose `show` command has all of it.
pub fn summary(text: &str) -> String {
    match text.char_indices().nth(MAX_SUMMARY_CHARS) {
        None => text.to_owned(),
        Some((end, _)) => format!("{}...", &text[..text[..end].rfind(' ').unwrap_or(end)]),
    }
}

/// Prints the fields of one object, one a line. Empty ones are left out.
pub fn fields<'a>(fields: impl IntoIterator<Item = (&'a str, String)>) {
    let fields: Vec<_> =
        fields.into_iter().filter(|(_, value)| !matches!(value.as_str(), "" | "-")).collect();
    let width = fields.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let lines = fields.iter().map(|(name, value)| format!("{name:<width$}  {}", plain(value)));
    block(lines.collect::<Vec<_>>().join("\n"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_short_on_a_terminal() {
        let id = "0fd33065-bc3c-4199-96fa-0952de8e5fb8";
        assert_eq!((&*cell_text(id, true), &*cell_text(id, false)), ("0fd33065", id));
    }

    #[test]
    fn a_table_fits_any_width_and_breaks_only_long_texts() {
        let time = "2026-12-24 18:00:00 CET";
        let fitted = |width| {
            let row = ["web", "-", time, &"no space is left ".repeat(9), "hv1"].map(str::to_owned);
            let mut table = comfy_table::Table::new();
            table.load_style(presets::NOTHING);
            table.set_header(["vm", "group", "taken", "why", "host"]).add_row(row);
            let hidden = fit(&mut table, width);
            let text = table.to_string();
            assert!(text.lines().all(|line| line.len() <= width.into()), "{width}:\n{text}");
            assert!(text.contains(time), "{width}:\n{text}");
            (hidden, text.contains("group"))
        };
        assert_eq!(fitted(100), (vec![], true));
        assert_eq!(fitted(64), (vec![], false));
        assert_eq!(fitted(58), (vec![4], false));
        assert_eq!(fitted(32), (vec![3, 4], false));
    }

    #[test]
    fn a_summary_ends_between_words() {
        assert_eq!(summary("short"), "short");
        assert_eq!(summary(&"büro ".repeat(20)), "büro ".repeat(11) + "büro...");
        assert_eq!(summary(&"서".repeat(61)), "서".repeat(60) + "...");
    }
}
