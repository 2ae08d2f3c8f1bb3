//! Declares an object together with its conversion from a message that members exchange.

use outrider_proto::rpc;

use crate::text;

/// Declares an object of answers, and `From<&rpc::Message>` for it. A field without `= expression`
/// is converted from the message's field of the same name.
macro_rules! view {
    (
        $(#[$attribute:meta])*
        $name:ident from |$message:ident: $source:ty| {
            $($(#[$field_attribute:meta])* $field:ident: $type:ty $(= $value:expr)?,)*
        }
    ) => {
        $(#[$attribute])*
        #[derive(Debug, Clone, Default, PartialEq)]
        #[derive(serde::Serialize, serde::Deserialize, utoipa::ToSchema)]
        pub struct $name {
            $($(#[$field_attribute])* pub $field: $type,)*
        }

        impl From<&$source> for $name {
            fn from($message: &$source) -> Self {
                Self { $($field: view!(@value $message $field $($value)?),)* }
            }
        }

        impl $crate::view::FromField<$source> for $name {
            fn from_field(field: &$source) -> Self {
                field.into()
            }
        }
    };
    (@value $message:ident $field:ident) => {
        $crate::view::FromField::from_field(&$message.$field)
    };
    (@value $message:ident $field:ident $value:expr) => {
        $value
    };
}

pub(crate) use view;

/// Converts a list of messages.
pub fn list<'m, Message: 'm, Object: From<&'m Message>>(
    messages: impl IntoIterator<Item = &'m Message>,
) -> Vec<Object> {
    messages.into_iter().map(Object::from).collect()
}

/// Converts a field of a gRPC message.
pub(crate) trait FromField<Field> {
    fn from_field(field: &Field) -> Self;
}

macro_rules! unchanged {
    ($($type:ty),*) => {$(
        impl FromField<Self> for $type {
            fn from_field(field: &Self) -> Self {
                field.clone()
            }
        }
    )*};
}

unchanged!(bool, u32, u64, i64, String);

impl<Field, T: FromField<Field>> FromField<Option<Field>> for Option<T> {
    fn from_field(field: &Option<Field>) -> Self {
        field.as_ref().map(T::from_field)
    }
}

impl<Field, T: FromField<Field>> FromField<Vec<Field>> for Vec<T> {
    fn from_field(field: &Vec<Field>) -> Self {
        field.iter().map(T::from_field).collect()
    }
}

impl FromField<Option<rpc::VmKey>> for String {
    fn from_field(field: &Option<rpc::VmKey>) -> Self {
        text::vm_key(field.as_ref())
    }
}
