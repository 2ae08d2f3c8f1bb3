//! Errors of COM calls, with the details that the provider reported.
//!
//! `unsafe` because every COM call is. The error object comes from COM, and the `windows` crate
//! counts its references.
#![allow(unsafe_code)]

use windows::Win32::System::Com::GetErrorInfo;
use windows::Win32::System::Variant::VARIANT;
use windows::Win32::System::Wmi::IWbemClassObject;
use windows::core::{HSTRING, IUnknown, Interface};

use super::cim::Variant;
use super::variant::{self, Objects};
use crate::Object;

/// Why a call failed.
#[derive(Debug)]
pub(super) enum ComError {
    /// COM's status and message.
    Com {
        /// The HRESULT of the call.
        code: u32,
        /// The message, often empty.
        message: String,
    },
    /// The call did not finish in time. It may still finish later.
    Late,
    /// The caller stopped waiting.
    Cancelled,
    /// The call succeeded without the results that its method declares.
    NoResult,
    /// The arguments do not match the method's signature.
    Arguments(String),
}

impl From<windows::core::Error> for ComError {
    fn from(error: windows::core::Error) -> Self {
        let message = provider_message().unwrap_or_else(|| error.message());
        Self::Com { code: error.code().0.cast_unsigned(), message }
    }
}

/// Converts a negative status to a failure.
pub(super) fn failed(code: i32) -> ComError {
    windows::core::Error::from_hresult(windows::core::HRESULT(code)).into()
}

/// The provider's own description and status of a failure (`__ExtendedStatus`).
fn provider_message() -> Option<String> {
    // SAFETY: plain calls; COM writes into the results.
    unsafe {
        let reported: IWbemClassObject = GetErrorInfo(0).ok()?.cast().ok()?;
        let text = |name: &str| {
            let mut value = VARIANT::default();
            reported.Get(&HSTRING::from(name), 0, &raw mut value, None, None).ok()?;
            match variant::read(&value, &SkippedObjects).ok()? {
                Variant::Text(text) => Some(text.trim().to_owned()),
                Variant::I32(n) if n != 0 => Some(format!("0x{n:08X}")),
                _ => None,
            }
            .filter(|text| !text.is_empty())
        };
        let parts: Vec<String> =
            ["Description", "StatusCode"].into_iter().filter_map(text).collect();
        (!parts.is_empty()).then(|| parts.join(" "))
    }
}

/// Ignores objects within an error.
struct SkippedObjects;

impl Objects for SkippedObjects {
    fn read(&self, _: &IUnknown) -> windows::core::Result<Object> {
        Ok(Object::default())
    }
    fn make(&self, _: &Object) -> windows::core::Result<IUnknown> {
        Err(windows::Win32::Foundation::E_NOTIMPL.into())
    }
}

/// Converts a failure to the error type of COM interfaces.
pub(super) fn as_com(failure: ComError) -> windows::core::Error {
    match failure {
        ComError::Com { code, message } => {
            windows::core::Error::new(windows::core::HRESULT(code.cast_signed()), message)
        }
        other => windows::core::Error::new(
            windows::Win32::Foundation::E_UNEXPECTED,
            match other {
                ComError::Arguments(text) => text,
                _ => "cancelled".into(),
            },
        ),
    }
}
