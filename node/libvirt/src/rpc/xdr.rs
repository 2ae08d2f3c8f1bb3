//! The part of XDR (RFC 4506) that libvirt's calls need. Pure.

use super::RpcError;

/// The arguments of a call.
#[derive(Debug, Default)]
pub(crate) struct XdrWriter(pub(super) Vec<u8>);

impl XdrWriter {
    pub(crate) fn u32(mut self, value: u32) -> Self {
        self.0.extend(value.to_be_bytes());
        self
    }

    pub(crate) fn u64(mut self, value: u64) -> Self {
        self.0.extend(value.to_be_bytes());
        self
    }

    pub(crate) fn uuid(mut self, value: [u8; 16]) -> Self {
        self.0.extend(value);
        self
    }

    pub(crate) fn string(self, text: &str) -> Self {
        self.bytes(text.as_bytes())
    }

    pub(crate) fn bytes(self, bytes: &[u8]) -> Self {
        // The connection refuses messages that are far shorter than this bound.
        let mut writer = self.u32(u32::try_from(bytes.len()).unwrap_or(u32::MAX));
        writer.0.extend(bytes);
        writer.0.resize(writer.0.len().next_multiple_of(4), 0);
        writer
    }

    /// An optional value that is absent, or an empty array.
    pub(crate) fn none(self) -> Self {
        self.u32(0)
    }
}

/// The payload of a reply or an event. Every length is checked against what was received.
#[derive(Debug)]
pub(crate) struct XdrReader {
    bytes: Vec<u8>,
    position: usize,
}

impl XdrReader {
    pub(super) fn new(bytes: Vec<u8>) -> Self {
        Self { bytes, position: 0 }
    }

    pub(crate) fn u32(&mut self) -> Result<u32, RpcError> {
        self.array().map(u32::from_be_bytes)
    }

    pub(crate) fn u64(&mut self) -> Result<u64, RpcError> {
        self.array().map(u64::from_be_bytes)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], RpcError> {
        self.take(N)?.try_into().map_err(|_| RpcError::Malformed)
    }

    pub(crate) fn string(&mut self) -> Result<String, RpcError> {
        Ok(String::from_utf8_lossy(&self.bytes()?).into_owned())
    }

    pub(crate) fn bytes(&mut self) -> Result<Vec<u8>, RpcError> {
        let length = self.u32()? as usize;
        let bytes = self.take(length)?.to_vec();
        self.take(length.next_multiple_of(4) - length)?;
        Ok(bytes)
    }

    pub(crate) fn list<T>(
        &mut self,
        item: impl Fn(&mut Self) -> Result<T, RpcError>,
    ) -> Result<Vec<T>, RpcError> {
        (0..self.u32()?).map(|_| item(self)).collect()
    }

    /// The bytes that were not read yet.
    pub(crate) fn rest(&self) -> &[u8] {
        &self.bytes[self.position..]
    }

    fn take(&mut self, length: usize) -> Result<&[u8], RpcError> {
        let taken = self.bytes[self.position..].get(..length).ok_or(RpcError::Malformed)?;
        self.position += length;
        Ok(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_padded_and_lengths_beyond_the_message_are_rejected() {
        let bytes = XdrWriter::default().string("libvirt").u64(7).0;
        assert_eq!(bytes, b"\0\0\0\x07libvirt\0\0\0\0\0\0\0\0\x07");
        let mut reader = XdrReader::new(bytes);
        assert_eq!(reader.string().expect("a string"), "libvirt");
        assert_eq!(reader.u64().expect("a number"), 7);
        XdrReader::new(vec![0xff; 8]).string().expect_err("longer than the message");
        XdrReader::new(vec![0xff; 8]).list(XdrReader::u32).expect_err("longer than the message");
    }
}
