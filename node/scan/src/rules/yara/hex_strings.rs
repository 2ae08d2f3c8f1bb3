//! Hexadecimal strings with long jumps. YARA follows a jump of any length. The library looks only
//! 4 KiB around a literal, except for a regular expression with an anchor.

use boreal_parser::hex_string::{Jump, Mask, Token};

/// The longest match that the library finds from a literal, in bytes.
const MAX_REACH: u64 = 4096;

pub(super) fn has_long_jumps(tokens: &[Token]) -> bool {
    tokens.iter().any(|token| matches!(token, Token::Jump(_))) && reach(tokens) > MAX_REACH
}

fn reach(tokens: &[Token]) -> u64 {
    let lengths = tokens.iter().map(|token| match token {
        Token::Jump(jump) => jump.to.unwrap_or(u32::MAX).into(),
        Token::Alternatives(branches) => {
            branches.iter().map(|branch| reach(branch)).max().unwrap_or(0)
        }
        _ => 1,
    });
    lengths.sum()
}

/// A regular expression with the same matches, and an anchor that changes nothing.
pub(super) fn as_regex(tokens: &[Token]) -> String {
    format!("/(^|){}/s", sequence(tokens))
}

fn sequence(tokens: &[Token]) -> String {
    let parts = tokens.iter().map(|token| match token {
        Token::Byte(byte) => format!(r"\x{byte:02x}"),
        Token::NotByte(byte) => format!(r"[^\x{byte:02x}]"),
        Token::MaskedByte(nibble, mask) => format!("[{}]", class(*nibble, mask)),
        Token::NotMaskedByte(nibble, mask) => format!("[^{}]", class(*nibble, mask)),
        Token::Jump(Jump { from, to: Some(to) }) => format!(".{{{from},{to}}}?"),
        Token::Jump(Jump { from, to: None }) => format!(".{{{from},}}?"),
        Token::Alternatives(branches) => {
            let branches = Vec::from_iter(branches.iter().map(|branch| sequence(branch)));
            format!("({})", branches.join("|"))
        }
    });
    parts.collect()
}

fn class(nibble: u8, mask: &Mask) -> String {
    match mask {
        Mask::Left => (0..16).map(|high| format!(r"\x{high:x}{nibble:x}")).collect(),
        Mask::Right => format!(r"\x{nibble:x}0-\x{nibble:x}f"),
        Mask::All => r"\x00-\xff".to_owned(),
    }
}
