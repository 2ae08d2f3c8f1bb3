//! Sets the security of COM proxies.
//!
//! `unsafe` because every COM call is.
#![allow(unsafe_code)]

use windows::Win32::System::Com::{
    CoSetProxyBlanket, EOAC_NONE, RPC_C_AUTHN_LEVEL_PKT_PRIVACY, RPC_C_IMP_LEVEL_IMPERSONATE,
};
use windows::Win32::System::Rpc::{RPC_C_AUTHN_WINNT, RPC_C_AUTHZ_NONE};
use windows::core::{IUnknown, Interface};

/// Signs and encrypts the calls through a proxy. The namespace of failover clusters requires this.
///
/// Each interface of an object has a proxy of its own. Calls use the given one; `QueryInterface` and
/// `Release` use that of the object's `IUnknown`.
pub(super) fn protect(proxy: &impl Interface) -> windows::core::Result<()> {
    let raw = proxy.as_raw();
    // SAFETY: every COM interface begins with IUnknown's methods, and `proxy` outlives the borrow.
    if let Some(interface) = unsafe { IUnknown::from_raw_borrowed(&raw) } {
        set_blanket(interface)?;
    }
    set_blanket(&proxy.cast::<IUnknown>()?)
}

fn set_blanket(proxy: &IUnknown) -> windows::core::Result<()> {
    // SAFETY: the proxy lives until the call returns; no other pointer is passed.
    unsafe {
        CoSetProxyBlanket(
            proxy,
            RPC_C_AUTHN_WINNT,
            RPC_C_AUTHZ_NONE,
            None,
            RPC_C_AUTHN_LEVEL_PKT_PRIVACY,
            RPC_C_IMP_LEVEL_IMPERSONATE,
            None,
            EOAC_NONE,
        )
    }
}

/// As [`protect`], for objects returned by a protected proxy. They do not inherit its security, and
/// some of them are local to this process and not proxies at all.
pub(super) fn protect_if_proxy(proxy: &impl Interface) {
    if let Err(e) = protect(proxy) {
        tracing::trace!(error = %e, "an object without a security of its own");
    }
}
