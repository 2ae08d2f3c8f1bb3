//! Parses the JSON of a whole state.

use std::io::{BufReader, Read};

use serde::de::DeserializeOwned;

const BUFFER_LEN: usize = 1 << 16;

/// Parses a value that contains a [`State`](crate::State), and reads `json` to its end.
///
/// All such values are parsed here, from one type of reader: the parsers of all stored types are
/// compiled once for each type of reader, and are a large part of the build.
pub fn parse_state<T: DeserializeOwned>(json: &mut dyn Read) -> serde_json::Result<T> {
    // The parser reads single bytes.
    serde_json::from_reader(BufReader::with_capacity(BUFFER_LEN, json))
}
