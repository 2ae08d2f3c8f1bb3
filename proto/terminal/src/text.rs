//! Prints text for people, so that no name can forge a line or steer the terminal.
//!
//! Only the template of a macro can break a line. What is meant to span lines is printed as a table,
//! as fields or as a [`block`].

use std::borrow::Cow;
use std::fmt;

use crate::output::write;

/// Like the standard macro, but it escapes the control characters of its arguments. It also
/// tolerates a reader that closes early: `outrider job list | head -1`.
#[macro_export]
macro_rules! println {
    () => { $crate::output::block("") };
    ($template:literal $($arguments:tt)*) => {
        $crate::output::line($template, format_args!($template $($arguments)*))
    };
}

/// Like the standard macro, but it escapes the control characters of its arguments.
#[macro_export]
macro_rules! eprintln {
    () => { $crate::output::error_block("") };
    ($template:literal $($arguments:tt)*) => {
        $crate::output::error_line($template, format_args!($template $($arguments)*))
    };
}

#[doc(hidden)]
pub fn line(template: &str, text: fmt::Arguments<'_>) {
    write(&filled(template, &text.to_string()));
}

#[doc(hidden)]
pub fn error_line(template: &str, text: fmt::Arguments<'_>) {
    std::eprintln!("{}", filled(template, &text.to_string()));
}

/// Prints a text with its line breaks. Names in it must be [`plain`].
pub fn block(text: impl fmt::Display) {
    write(&plain_lines(&text.to_string()));
}

/// Like [`block`], to standard error.
pub fn error_block(text: impl fmt::Display) {
    std::eprintln!("{}", plain_lines(&text.to_string()));
}

/// Replaces the current line of standard error, which is a terminal.
pub fn status_line(text: &str) {
    eprint!("\r\x1b[K{}", plain(text));
}

/// If an argument has added line breaks, only those at the ends are known to be the template's.
fn filled(template: &str, text: &str) -> String {
    if text.matches('\n').count() == template.matches('\n').count() {
        return plain_lines(text);
    }

    let start = template.len() - template.trim_start_matches('\n').len();
    let end = text.len() - (template.len() - template.trim_end_matches('\n').len());
    format!("{}{}{}", &text[..start], plain(&text[start..end]), &text[end..])
}

fn plain_lines(text: &str) -> String {
    Vec::from_iter(text.split('\n').map(plain)).join("\n")
}

/// Shows characters that would steer the terminal, so that the name of a VM cannot forge lines.
pub fn plain(text: &str) -> Cow<'_, str> {
    let steers = |c: char| {
        c.is_control() && c != '\t'
            || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    if !text.contains(steers) {
        return text.into();
    }
    let shown = text.chars().map(|c| match steers(c) {
        true => c.escape_default().to_string(),
        false => c.to_string(),
    });
    shown.collect::<String>().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_steers_no_terminal() {
        assert_eq!(plain("büro\t1 서울"), "büro\t1 서울");
        assert_eq!(plain("a\u{1b}[2J\nb\u{202e}"), "a\\u{1b}[2J\\nb\\u{202e}");
    }

    #[test]
    fn only_the_template_breaks_lines() {
        for (template, name, expected) in [
            ("\nvm {}\nhost a\n", "web", "\nvm web\nhost a\n"),
            ("\nvm {}\nhost a\n", "web\r", "\nvm web\\r\nhost a\n"),
            ("\nvm {}\nhost a\n", "web\nb", "\nvm web\\nb\\nhost a\n"),
            ("\n{}\n", "\n", "\n\\n\n"),
            ("{}", "\nweb\n", "\\nweb\\n"),
        ] {
            assert_eq!(filled(template, &template.replace("{}", name)), expected);
        }
    }
}
