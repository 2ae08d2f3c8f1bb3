//! Makes values of a type by answering its `Deserialize` implementation, so that the samples follow
//! the type: every field is set, every collection has one item, and every variant occurs.

use std::collections::BTreeMap;

use outrider_proto::ids::JobId;
use outrider_settings::policy::BackupOptions;
use serde::de::value::StrDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Visitor};
use serde_json::{Error, Value};

use crate::groups::BackupPolicy;

/// The variant for a command inside a command, which ends the recursion.
const NESTED_COMMAND: &str = "HostUp";
const TEXT_PREFIX: &str = "text-";

/// Samples that together have every variant at every place, first with all options set, then with
/// none.
pub(super) fn samples<T: DeserializeOwned>() -> Vec<T> {
    let mut all = Vec::new();
    for options in [true, false] {
        let mut walk = Walk { options, ..Walk::default() };
        loop {
            walk.unfinished = 0;
            let sample = T::deserialize(Sampler { walk: &mut walk, path: String::new() });
            all.push(sample.expect("the sampler supports the type"));
            if walk.unfinished == 0 {
                break;
            }
        }
    }
    all
}

/// Whether a text is a value that the sampler made up, and not the name of a field or variant.
pub(super) fn is_data(text: &str) -> bool {
    text.starts_with(TEXT_PREFIX) || text.parse::<u64>().is_ok() || text.parse::<JobId>().is_ok()
}

/// Progress through the variants of one type.
#[derive(Default)]
struct Walk {
    /// Whether options are `Some`.
    options: bool,
    /// Index of the next variant, by the path of the enum.
    next_variant: BTreeMap<String, usize>,
    /// Enums of the current sample that have variants left.
    unfinished: usize,
    /// The variants of the enums that enclose the current value.
    enclosing: Vec<&'static [&'static str]>,
}

struct Sampler<'w> {
    walk: &'w mut Walk,
    path: String,
}

impl Sampler<'_> {
    fn child(&mut self, step: impl std::fmt::Display) -> Sampler<'_> {
        Sampler { walk: self.walk, path: format!("{}.{step}", self.path) }
    }

    /// Bytes that differ from field to field.
    fn bytes<const N: usize>(&self) -> [u8; N] {
        let hash = blake3::hash(self.path.as_bytes());
        std::array::from_fn(|index| hash.as_bytes()[index])
    }

    /// A number that fits no narrower type.
    fn number(&self, bits: u32) -> u64 {
        (1 << (bits / 2)) + u64::from(self.bytes::<1>()[0] % 100)
    }

    /// `BackupPolicy` flattens its options, so serde does not announce its fields. `Debug` names them.
    fn policy_fields(self) -> Result<Vec<(String, Option<Value>)>, Error> {
        let debug = format!("{:#?}", BackupPolicy::default());
        let names = debug.lines().filter_map(|line| line.strip_prefix("    ")?.split_once(':'));
        let own = names.map(|(name, _)| name).filter(|n| !n.starts_with(' ') && *n != "options");
        let stored = |name| if name == "test_restore" { "proof" } else { name };
        let mut fields: Vec<_> = own.map(|name| (stored(name).to_owned(), None)).collect();
        let options: BackupOptions = de::Deserialize::deserialize(self)?;
        let options: BTreeMap<String, Value> =
            serde_json::from_value(serde_json::to_value(options)?)?;
        fields.extend(options.into_iter().map(|(name, value)| (name, Some(value))));
        Ok(fields)
    }
}

macro_rules! numbers {
    ($($method:ident $bits:literal,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.visit_u64(self.number($bits))
        }
    )*};
}

impl<'de> de::Deserializer<'de> for Sampler<'_> {
    type Error = Error;

    numbers! {
        deserialize_u8 8, deserialize_u16 16, deserialize_u32 32, deserialize_u64 64,
        deserialize_i8 8, deserialize_i16 16, deserialize_i32 32, deserialize_i64 64,
        deserialize_f32 8, deserialize_f64 8,
    }

    serde::forward_to_deserialize_any! { char bytes byte_buf identifier ignored_any }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(de::Error::custom(format!("the type at {} does not tell its structure", self.path)))
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(true)
    }

    /// Only UUIDs ask for a borrowed text.
    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(&JobId::from_bytes(self.bytes()).to_string())
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_string(format!("{TEXT_PREFIX}{}", hex::encode(self.bytes::<2>())))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.walk.options { visitor.visit_some(self) } else { visitor.visit_none() }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Items { sampler: self, left: 1 })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Items { sampler: self, left: len })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        if (&visitor as &dyn de::Expected).to_string() == "struct BackupPolicy" {
            let left = self.child("options").policy_fields()?;
            return visitor.visit_map(Fields { sampler: self, left });
        }
        visitor.visit_map(Items { sampler: self, left: 1 })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let left = fields.iter().map(|name| ((*name).to_owned(), None)).collect();
        visitor.visit_map(Fields { sampler: self, left })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        mut self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if self.walk.enclosing.contains(&variants) {
            return visitor.visit_enum(Variant { sampler: self, name: NESTED_COMMAND });
        }
        let mut next = self.walk.next_variant.get(&self.path).copied().unwrap_or(0);
        let name = variants.get(next).unwrap_or(&variants[0]);
        let unfinished = self.walk.unfinished;
        self.walk.enclosing.push(variants);
        let value = visitor.visit_enum(Variant { sampler: self.child(name), name })?;
        self.walk.enclosing.pop();
        // A variant is repeated until the enums inside it have shown all of theirs.
        next += usize::from(self.walk.unfinished == unfinished);
        self.walk.unfinished += usize::from(next < variants.len());
        self.walk.next_variant.insert(self.path, next);
        Ok(value)
    }
}

/// The items of a list or tuple, or the entries of a map.
struct Items<'w> {
    sampler: Sampler<'w>,
    left: usize,
}

impl<'de> de::SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;
        seed.deserialize(self.sampler.child(left)).map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.sampler.child("value"))
    }
}

/// The fields of a struct. Flattened ones come with their values.
struct Fields<'w> {
    sampler: Sampler<'w>,
    left: Vec<(String, Option<Value>)>,
}

impl<'de> de::MapAccess<'de> for Fields<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        self.left.last().map(|(name, _)| seed.deserialize(StrDeserializer::new(name))).transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        match self.left.pop().expect("a key precedes its value") {
            (_, Some(value)) => seed.deserialize(value),
            (name, None) => seed.deserialize(self.sampler.child(name)),
        }
    }
}

struct Variant<'w> {
    sampler: Sampler<'w>,
    name: &'static str,
}

impl<'de, 'w> de::EnumAccess<'de> for Variant<'w> {
    type Error = Error;
    type Variant = Sampler<'w>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Sampler<'w>), Error> {
        Ok((seed.deserialize(StrDeserializer::<Error>::new(self.name))?, self.sampler))
    }
}

impl<'de> de::VariantAccess<'de> for Sampler<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        de::Deserializer::deserialize_tuple(self, len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        de::Deserializer::deserialize_struct(self, "", fields, visitor)
    }
}
