//! Reads and writes the JSON of the state.
//!
//! The code for all stored types is compiled once for each type of reader and of writer, and is a
//! large part of the build. So there is one type of each, and other crates reuse what the methods
//! of [`State`] compile here.

use std::io::{BufReader, BufWriter, Read, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::State;

const BUFFER_LEN: usize = 1 << 16;

impl State {
    /// Parses a state, and reads `json` to its end.
    pub fn read_json(json: &mut dyn Read) -> serde_json::Result<Self> {
        parse_state(json)
    }

    /// Fails only if `json` does.
    pub fn write_json(&self, json: &mut dyn Write) -> serde_json::Result<()> {
        write_stored(self, json)
    }
}

/// Like [`State::read_json`], for a value that contains a state or commands.
pub fn parse_state<T: DeserializeOwned>(json: &mut dyn Read) -> serde_json::Result<T> {
    // The parser reads single bytes.
    serde_json::from_reader(BufReader::with_capacity(BUFFER_LEN, json))
}

/// Like [`State::write_json`], for a value that contains a state or commands.
pub fn write_stored<T: Serialize>(value: &T, json: &mut dyn Write) -> serde_json::Result<()> {
    let mut buffer = BufWriter::new(json);
    serde_json::to_writer(&mut buffer, value)?;
    buffer.into_inner().map(drop).map_err(|error| serde_json::Error::io(error.into_error()))
}
