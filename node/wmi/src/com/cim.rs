//! Converts CIM values between COM's representation and [`Value`].
//!
//! COM has fewer types than CIM. It represents `uint16` and `uint32` as 32-bit signed integers,
//! 64-bit integers as decimal text, and references and dates as text. The property's CIM type gives
//! the original type.

use crate::com::path::{Scope, absolute, relative};
use crate::{Object, Value, embedded};

/// A CIM type without its array flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BaseType {
    /// `sint8`
    Sint8,
    /// `sint16`
    Sint16,
    /// `sint32`
    Sint32,
    /// `sint64`
    Sint64,
    /// `uint8`
    Uint8,
    /// `uint16`
    Uint16,
    /// `uint32`
    Uint32,
    /// `uint64`
    Uint64,
    /// `real32`, `real64`
    Real,
    /// `boolean`
    Boolean,
    /// `string`
    Text,
    /// `datetime`
    DateTime,
    /// `ref`
    Reference,
    /// `char16`
    Char16,
    /// `object`
    Object,
    /// A type number that this release does not support.
    Unknown,
}

/// The type of a property or parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CimType {
    /// Type of one element.
    pub base: BaseType,
    /// Whether it is an array.
    pub array: bool,
}

/// `CIM_FLAG_ARRAY`.
const ARRAY: i32 = 0x2000;

impl CimType {
    /// Converts COM's type number (`CIMTYPE_ENUMERATION`).
    #[must_use]
    pub fn from_number(number: i32) -> Self {
        let base = match number & !ARRAY {
            2 => BaseType::Sint16,
            3 => BaseType::Sint32,
            4 | 5 => BaseType::Real,
            8 => BaseType::Text,
            11 => BaseType::Boolean,
            13 => BaseType::Object,
            16 => BaseType::Sint8,
            17 => BaseType::Uint8,
            18 => BaseType::Uint16,
            19 => BaseType::Uint32,
            20 => BaseType::Sint64,
            21 => BaseType::Uint64,
            101 => BaseType::DateTime,
            102 => BaseType::Reference,
            103 => BaseType::Char16,
            _ => BaseType::Unknown,
        };
        Self { base, array: number & ARRAY != 0 }
    }
}

/// The content of a VARIANT.
#[derive(Debug, Clone, PartialEq)]
pub enum Variant {
    /// VT_EMPTY, VT_NULL
    Null,
    /// VT_BOOL
    Bool(bool),
    /// VT_UI1
    U8(u8),
    /// VT_I2
    I16(i16),
    /// VT_I4
    I32(i32),
    /// Any other signed integer; never written.
    Signed(i64),
    /// Any other unsigned integer; never written.
    Unsigned(u64),
    /// VT_R4, VT_R8
    Real(f64),
    /// VT_BSTR
    Text(String),
    /// VT_UNKNOWN: an object.
    Object(Box<Object>),
    /// VT_ARRAY of elements of one kind.
    Array(Element, Vec<Variant>),
}

/// The element type of an array, which even an empty array has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Element {
    /// VT_BOOL
    Bool,
    /// VT_UI1
    U8,
    /// VT_I2
    I16,
    /// VT_I4
    I32,
    /// VT_R8
    Real,
    /// VT_BSTR
    Text,
    /// VT_UNKNOWN
    Object,
}

impl BaseType {
    /// The type's name in the text of an embedded instance. `None` if the type alone does not
    /// determine it.
    #[must_use]
    pub fn name(self) -> Option<&'static str> {
        Some(match self {
            Self::Sint8 => "sint8",
            Self::Sint16 => "sint16",
            Self::Sint32 => "sint32",
            Self::Sint64 => "sint64",
            Self::Uint8 => "uint8",
            Self::Uint16 => "uint16",
            Self::Uint32 => "uint32",
            Self::Uint64 => "uint64",
            Self::Boolean => "boolean",
            Self::Text => "string",
            Self::DateTime => "datetime",
            Self::Char16 => "char16",
            // A real can have two widths, and the others are not scalars, so the type alone does
            // not determine the name.
            Self::Real | Self::Reference | Self::Object | Self::Unknown => return None,
        })
    }

    /// How COM represents elements of this type.
    #[must_use]
    pub fn element(self) -> Element {
        match self {
            Self::Boolean => Element::Bool,
            Self::Uint8 => Element::U8,
            Self::Sint8 | Self::Sint16 | Self::Char16 => Element::I16,
            Self::Uint16 | Self::Uint32 | Self::Sint32 => Element::I32,
            Self::Real => Element::Real,
            Self::Object => Element::Object,
            Self::Text
            | Self::DateTime
            | Self::Reference
            | Self::Sint64
            | Self::Uint64
            | Self::Unknown => Element::Text,
        }
    }
}

/// A value that does not fit its CIM type.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{found} is not a {expected:?}")]
pub struct TypeMismatch {
    /// What was found.
    pub found: String,
    /// The expected type.
    pub expected: BaseType,
}

/// Converts a VARIANT of this type. References within the connection's own namespace become
/// relative.
///
/// # Errors
/// [`TypeMismatch`].
pub fn to_value(variant: Variant, cim: CimType, scope: &Scope) -> Result<Value, TypeMismatch> {
    let wrong = |found: &dyn std::fmt::Debug| TypeMismatch {
        found: format!("{found:?}"),
        expected: cim.base,
    };
    let number = |n: i64| -> Value {
        #[expect(clippy::cast_sign_loss, reason = "COM carries unsigned numbers in signed types")]
        match cim.base {
            BaseType::Uint8 => Value::UInt(n as u64 & 0xff),
            BaseType::Uint16 => Value::UInt(n as u64 & 0xffff),
            BaseType::Uint32 => Value::UInt(n as u64 & 0xffff_ffff),
            BaseType::Uint64 => Value::UInt(n as u64),
            BaseType::Boolean => Value::Bool(n != 0),
            BaseType::Char16 => Value::Str(
                u32::try_from(n & 0xffff)
                    .ok()
                    .and_then(char::from_u32)
                    .unwrap_or(char::REPLACEMENT_CHARACTER)
                    .to_string(),
            ),
            BaseType::Text | BaseType::DateTime | BaseType::Reference => Value::Str(n.to_string()),
            _ => Value::Int(n),
        }
    };
    Ok(match variant {
        Variant::Null => Value::Null,
        Variant::Array(_, items) => Value::Array(
            items
                .into_iter()
                .map(|item| to_value(item, CimType { array: false, ..cim }, scope))
                .collect::<Result<_, _>>()?,
        ),
        // A scalar in place of an array becomes an array of one element.
        scalar if cim.array => {
            Value::Array(vec![to_value(scalar, CimType { array: false, ..cim }, scope)?])
        }
        Variant::Bool(b) => match cim.base {
            BaseType::Boolean | BaseType::Unknown => Value::Bool(b),
            _ => number(i64::from(b)),
        },
        Variant::U8(n) => match cim.base {
            BaseType::Unknown => Value::UInt(u64::from(n)),
            _ => number(i64::from(n)),
        },
        Variant::I16(n) => number(i64::from(n)),
        Variant::I32(n) => number(i64::from(n)),
        Variant::Signed(n) => number(n),
        Variant::Unsigned(n) => match (cim.base, i64::try_from(n)) {
            (BaseType::Unknown, _) => Value::UInt(n),
            (_, Ok(small)) => number(small),
            (BaseType::Uint64, Err(_)) => Value::UInt(n),
            (_, Err(_)) => return Err(wrong(&n)),
        },
        Variant::Real(n) => Value::Str(n.to_string()),
        Variant::Text(text) => match cim.base {
            BaseType::Uint8 | BaseType::Uint16 | BaseType::Uint32 | BaseType::Uint64 => {
                Value::UInt(text.trim().parse().map_err(|_| wrong(&text))?)
            }
            BaseType::Sint8 | BaseType::Sint16 | BaseType::Sint32 | BaseType::Sint64 => {
                Value::Int(text.trim().parse().map_err(|_| wrong(&text))?)
            }
            BaseType::Reference => Value::Ref(relative(&text, scope).to_owned()),
            _ => Value::Str(text),
        },
        Variant::Object(object) => Value::Object(object),
    })
}

/// Converts an argument to COM's representation of this type. A relative reference becomes
/// absolute. An object for a text parameter becomes the text of an embedded instance. A reference
/// in a text parameter includes server and namespace.
///
/// # Errors
/// [`TypeMismatch`].
pub fn to_variant(value: Value, cim: CimType, scope: &Scope) -> Result<Variant, TypeMismatch> {
    let one = CimType { array: false, ..cim };
    if cim.array {
        let items = match value {
            Value::Null => return Ok(Variant::Null),
            Value::Array(items) => items,
            scalar => vec![scalar],
        };
        let items: Result<Vec<_>, _> =
            items.into_iter().map(|item| to_variant(item, one, scope)).collect();
        return Ok(Variant::Array(cim.base.element(), items?));
    }
    let wrong = |found: &Value| TypeMismatch { found: format!("{found:?}"), expected: cim.base };
    Ok(match (cim.base, &value) {
        (_, Value::Null) => Variant::Null,
        (BaseType::Boolean, Value::Bool(b)) => Variant::Bool(*b),
        (BaseType::Uint8, v) => Variant::U8(unsigned(v).ok_or_else(|| wrong(v))?),
        (BaseType::Uint16, v) => {
            Variant::I32(i32::from(unsigned::<u16>(v).ok_or_else(|| wrong(v))?))
        }
        (BaseType::Uint32, v) => {
            Variant::I32(unsigned::<u32>(v).ok_or_else(|| wrong(v))?.cast_signed())
        }
        (BaseType::Uint64, v) => Variant::Text(v.as_u64().ok_or_else(|| wrong(v))?.to_string()),
        (BaseType::Sint8, v) => Variant::I16(i16::from(signed::<i8>(v).ok_or_else(|| wrong(v))?)),
        (BaseType::Sint16, v) => Variant::I16(signed(v).ok_or_else(|| wrong(v))?),
        // Classes declare bit masks and handles sometimes as signed, sometimes as unsigned. COM
        // represents both the same way.
        (BaseType::Sint32, v) => {
            let bits = || unsigned::<u32>(v).map(u32::cast_signed);
            Variant::I32(signed(v).or_else(bits).ok_or_else(|| wrong(v))?)
        }
        (BaseType::Sint64, v) => {
            Variant::Text(signed::<i64>(v).ok_or_else(|| wrong(v))?.to_string())
        }
        (BaseType::Real, v @ Value::Str(text)) => {
            Variant::Real(text.trim().parse().map_err(|_| wrong(v))?)
        }
        (BaseType::Reference, Value::Ref(path) | Value::Str(path)) => {
            Variant::Text(absolute(path, scope))
        }
        (BaseType::Object, Value::Object(object)) => Variant::Object(object.clone()),
        // Some text settings refer to other objects by their full path, for example an adapter's
        // HostResource to its switch.
        (BaseType::Text, Value::Ref(path)) => Variant::Text(absolute(path, scope)),
        (
            BaseType::Text | BaseType::DateTime | BaseType::Unknown,
            Value::Str(text) | Value::Ref(text),
        ) => Variant::Text(text.clone()),
        (BaseType::Text | BaseType::Unknown, Value::Object(object)) => {
            Variant::Text(embedded::to_text(object))
        }
        (BaseType::Text, Value::UInt(n)) => Variant::Text(n.to_string()),
        (BaseType::Text, Value::Int(n)) => Variant::Text(n.to_string()),
        (_, v) => return Err(wrong(v)),
    })
}

fn unsigned<T: TryFrom<u64>>(value: &Value) -> Option<T> {
    T::try_from(value.as_u64()?).ok()
}

fn signed<T: TryFrom<i64>>(value: &Value) -> Option<T> {
    let wide = match value {
        Value::Int(n) => *n,
        Value::UInt(n) => i64::try_from(*n).ok()?,
        Value::Str(text) => text.trim().parse().ok()?,
        _ => return None,
    };
    T::try_from(wide).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope() -> Scope {
        Scope { server: "HOST1".into(), namespace: r"root\virtualization\v2".into() }
    }

    fn cim(number: i32) -> CimType {
        CimType::from_number(number)
    }

    #[test]
    fn numbers_come_back_as_what_their_type_says_they_are() {
        let read = |v, n| to_value(v, cim(n), &scope()).expect("of its type");
        assert_eq!(read(Variant::I32(4096), 19), Value::UInt(4096), "uint32 as VT_I4");
        assert_eq!(read(Variant::I32(-1), 19), Value::UInt(0xffff_ffff), "its upper half, too");
        assert_eq!(read(Variant::I32(32768), 18), Value::UInt(32768), "uint16 as VT_I4");
        assert_eq!(read(Variant::Text("18446744073709551615".into()), 21), Value::UInt(u64::MAX));
        assert_eq!(read(Variant::Text("-5".into()), 20), Value::Int(-5));
        assert_eq!(read(Variant::I16(-3), 2), Value::Int(-3));
        assert_eq!(read(Variant::I16(0x41), 103), Value::Str("A".into()));
        assert_eq!(read(Variant::Bool(true), 11), Value::Bool(true));
        assert_eq!(read(Variant::Null, 0x2000 | 8), Value::Null);
        let numbers = Variant::Array(Element::I32, vec![Variant::I32(2), Variant::I32(11)]);
        assert_eq!(read(numbers, 0x2000 | 18), Value::Array(vec![Value::UInt(2), Value::UInt(11)]));
        assert!(to_value(Variant::Text("many".into()), cim(21), &scope()).is_err());
    }

    #[test]
    fn references_of_the_own_namespace_are_relative_here_and_absolute_there() {
        let full = r#"\\HOST1\root\virtualization\v2:Msvm_ComputerSystem.Name="A:B""#;
        let value = to_value(Variant::Text(full.into()), cim(102), &scope()).expect("a path");
        assert_eq!(value, Value::Ref(r#"Msvm_ComputerSystem.Name="A:B""#.into()));
        let back = to_variant(value, cim(102), &scope()).expect("a path");
        assert_eq!(back, Variant::Text(full.into()));
        let switch = Value::Array(vec![Value::Ref(r#"Msvm_ComputerSystem.Name="A:B""#.into())]);
        let texts = to_variant(switch, cim(0x2000 | 8), &scope()).expect("a path in a text");
        assert_eq!(texts, Variant::Array(Element::Text, vec![Variant::Text(full.into())]));
        let foreign = r#"\\HOST1\root\MSCluster:MSCluster_Node.Name="n""#;
        let value = to_value(Variant::Text(foreign.into()), cim(102), &scope()).expect("a path");
        assert_eq!(value, Value::Ref(foreign.into()));
    }

    #[test]
    fn arguments_travel_as_com_wants_them_and_what_does_not_fit_is_refused() {
        let write = |v: Value, n| to_variant(v, cim(n), &scope());
        assert_eq!(write(Value::UInt(32768), 18), Ok(Variant::I32(32768)));
        assert_eq!(write(Value::UInt(0xffff_ffff), 19), Ok(Variant::I32(-1)));
        assert_eq!(write(Value::UInt(1 << 40), 21), Ok(Variant::Text((1_u64 << 40).to_string())));
        assert_eq!(write(Value::UInt(7), 17), Ok(Variant::U8(7)));
        assert_eq!(write(Value::UInt(0x8000_0002), 3), Ok(Variant::I32(-0x7fff_fffe)));
        assert!(write(Value::UInt(1 << 32), 3).is_err());
        assert!(write(Value::UInt(70_000), 18).is_err());
        assert!(write(Value::Str("x".into()), 11).is_err());
        let settings = Object::new("Msvm_X", "").with("ConsistencyLevel", 1_u32);
        let Ok(Variant::Text(text)) = write(Value::Object(Box::new(settings.clone())), 8) else {
            panic!("embedded instances travel as text")
        };
        assert_eq!(embedded::from_text(&text).expect("an instance"), settings);
        assert_eq!(
            write(Value::Array(vec![]), 0x2000 | 8),
            Ok(Variant::Array(Element::Text, vec![])),
            "an empty array is not null"
        );
        assert_eq!(
            write(Value::Str("one".into()), 0x2000 | 8),
            Ok(Variant::Array(Element::Text, vec![Variant::Text("one".into())]))
        );
    }
}
