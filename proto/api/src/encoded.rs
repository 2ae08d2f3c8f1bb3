//! Messages that members exchange, inside the JSON of a call.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost::Message;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A Protocol Buffers message as Base64 text. Only the program itself reads it: it holds keys,
/// tickets or receipts for the storage nodes. Declare such a field `#[schema(value_type = String)]`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Encoded<M>(pub M);

impl<M: Message> Serialize for Encoded<M> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(self.0.encode_to_vec()))
    }
}

impl<'de, M: Message + Default> Deserialize<'de> for Encoded<M> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let bytes = BASE64_STANDARD.decode(text).map_err(D::Error::custom)?;

        M::decode(bytes.as_slice()).map(Self).map_err(D::Error::custom)
    }
}
