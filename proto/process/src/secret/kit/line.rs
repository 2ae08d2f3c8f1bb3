//! Numbered lines of a recovery kit: `NUMBER WORD VALUE : CHECK`.

use std::fmt;

use ring::digest::{SHA256, digest};

/// Crockford's digits: no I, L, O or U.
const DIGITS: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";
/// Length of a checksum in characters: 20 bits, so that one typing error in a million is missed.
const CHECK_LEN: usize = 4;
const END: &str = "end";
/// The words of this release. None begins with another, so they need no space after them.
const WORDS: [&str; 7] = ["fabric", "made", "authority", "key", "signer", "storage", END];
const DATE_LEN: usize = "YYYY-MM-DD".len();

/// Content of a line.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Field {
    Fabric(String),
    Made(String),
    Authority(String, String),
    Kek(Vec<u8>),
    Signer(Vec<u8>),
    Storage(String),
}

/// A line of the sheet.
#[derive(Clone)]
pub(super) struct Line {
    pub(super) number: u32,
    word: String,
    value: String,
    check: String,
}

/// Numbers the lines for these fields and adds a final line that covers them all.
pub(super) fn numbered(fields: Vec<Field>) -> Vec<Line> {
    let mut lines: Vec<Line> = Vec::new();
    for (number, field) in (1..).zip(fields) {
        let (word, value) = field.text();
        lines.push(Line::new(number, word, value));
    }
    let number = u32::try_from(lines.len()).unwrap_or(u32::MAX - 1) + 1;
    let all = together(&lines);
    lines.push(Line::new(number, END, all));
    lines
}

/// Whether the last line matches those before it.
pub(super) fn belong_together(lines: &[Line]) -> bool {
    lines.split_last().is_some_and(|(end, rest)| key_text(&end.value) == together(rest))
}

fn together(lines: &[Line]) -> String {
    let all: Vec<String> = lines.iter().map(Line::plain).collect();
    check(&all.join("\n"))
}

impl Field {
    fn text(&self) -> (&'static str, String) {
        match self {
            Self::Fabric(id) => ("fabric", id.clone()),
            Self::Made(day) => ("made", day.clone()),
            Self::Authority(from, until) => ("authority", format!("{from} {until}")),
            Self::Kek(part) => ("key", grouped(part)),
            Self::Signer(part) => ("signer", grouped(part)),
            Self::Storage(address) => ("storage", address.clone()),
        }
    }
}

impl Line {
    fn new(number: u32, word: &str, value: String) -> Self {
        let mut line = Self { number, word: word.to_owned(), value, check: String::new() };
        line.check = check(&line.plain());
        line
    }

    /// Parses a numbered line; `None` for any other text.
    pub(super) fn read(text: &str) -> Option<Self> {
        Self::read_words(&respaced(text).unwrap_or_else(|| text.to_owned()))
    }

    fn read_words(text: &str) -> Option<Self> {
        let mut words = text.split_whitespace();
        // The reader lists all missing lines before this one, so the number has to be small.
        let number: u16 = words.next()?.trim_end_matches(['.', ')', ':']).parse().ok()?;
        let number = number.into();
        let word = words.next()?.to_lowercase();
        let rest: Vec<&str> = words.collect();
        let rest = rest.join(" ");
        // Addresses also contain colons.
        let (value, check) = rest.rsplit_once(':').unwrap_or((&rest, ""));
        Some(Self { number, word, value: value.trim().to_owned(), check: key_text(check) })
    }

    /// Whether the line matches its checksum.
    pub(super) fn adds_up(&self) -> bool {
        self.check == check(&self.plain())
    }

    pub(super) fn is_end(&self) -> bool {
        self.word == END
    }

    /// The content of the line; `None` if this release does not know its type.
    pub(super) fn field(&self) -> Option<Field> {
        let value = self.value.to_lowercase();
        Some(match self.word.as_str() {
            "fabric" => Field::Fabric(value),
            "made" => Field::Made(value),
            "authority" => {
                let (from, until) = value.split_once(' ')?;
                Field::Authority(from.to_owned(), until.trim().to_owned())
            }
            "key" => Field::Kek(bytes(&self.value)?),
            "signer" => Field::Signer(bytes(&self.value)?),
            "storage" => Field::Storage(value),
            _ => return None,
        })
    }

    /// The line without the differences that typing may introduce.
    fn plain(&self) -> String {
        let value = match self.word.as_str() {
            "key" | "signer" | END => key_text(&self.value),
            _ => self.value.to_lowercase().split_whitespace().collect::<Vec<_>>().join(" "),
        };
        format!("{} {} {value}", self.number, self.word)
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>2} {:<9} {:<40} : {}", self.number, self.word, self.value, self.check)
    }
}

/// A numbered line with spaces where its checksum expects them, wherever they were typed. `None` if
/// it has none of the [`WORDS`].
fn respaced(typed: &str) -> Option<String> {
    let text = typed.split_whitespace().collect::<String>().to_lowercase();
    let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
    let rest = rest.trim_start_matches(['.', ')', ':']);
    let (word, value) = WORDS.iter().find_map(|word| Some((*word, rest.strip_prefix(word)?)))?;
    Some(match value.split_at_checked(DATE_LEN) {
        Some((from, until)) if word == "authority" => format!("{number} {word} {from} {until}"),
        _ => format!("{number} {word} {value}"),
    })
}

/// Normalises typed text: upper case, without spaces and dashes, and with digits instead of letters
/// that look like them.
fn key_text(typed: &str) -> String {
    let typed = typed.chars().filter(|c| !c.is_whitespace() && *c != '-');
    typed
        .flat_map(char::to_uppercase)
        .map(|c| match c {
            'O' => '0',
            'I' | 'L' => '1',
            other => other,
        })
        .collect()
}

fn check(plain: &str) -> String {
    let hash = digest(&SHA256, format!("outrider recovery kit: {plain}").as_bytes());
    encode(hash.as_ref()).chars().take(CHECK_LEN).collect()
}

fn grouped(bytes: &[u8]) -> String {
    let text = encode(bytes);
    let groups: Vec<&str> = text
        .as_bytes()
        .chunks(4)
        .map(|group| std::str::from_utf8(group).expect("digits are ASCII"))
        .collect();
    groups.join(" ")
}

/// Encodes bytes in base 32. The last digit is padded with zero bits.
fn encode(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len() * 8 / 5 + 1);
    let (mut buffer, mut bits) = (0u32, 0);
    for byte in bytes {
        buffer = buffer << 8 | u32::from(*byte);
        bits += 8;
        while bits >= 5 {
            bits -= 5;
            text.push(char::from(DIGITS[(buffer >> bits & 31) as usize]));
        }
    }
    if bits > 0 {
        text.push(char::from(DIGITS[(buffer << (5 - bits) & 31) as usize]));
    }
    text
}

fn bytes(typed: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let (mut buffer, mut bits) = (0u32, 0);
    for digit in key_text(typed).bytes() {
        let value = DIGITS.iter().position(|d| *d == digit)?;
        buffer = buffer << 5 | u32::try_from(value).ok()?;
        bits += 5;
        if bits >= 8 {
            bits -= 8;
            bytes.push(u8::try_from(buffer >> bits & 255).ok()?);
        }
    }
    Some(bytes)
}
