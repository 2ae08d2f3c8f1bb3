//! The operator's API: every call, object, request and answer, declared once.
//!
//! The coordinator's operations take and return these types, the OpenAPI document is derived from
//! them, and `outrider --json` prints them. They share one namespace, as they do in that document.
//! Field names are JSON keys: they are added, never renamed or removed.
//! Settings that are also stored or are flags are in `outrider_settings`.
//!
//! Doc comments become descriptions in the OpenAPI document.

#![allow(missing_docs, reason = "a field is documented only if its name does not say everything")]

mod access;
mod advice;
mod alerts;
mod approvals;
pub mod call;
mod confirmations;
mod coordinators;
mod copy_loss;
mod encoded;
mod enrolment;
mod files;
mod findings;
mod general;
mod groups;
mod hosts;
mod jobs;
mod layout;
mod point_access;
mod points;
mod previews;
mod read_purpose;
mod recovery;
mod remedies;
mod reports;
mod restores;
mod retention;
mod rollbacks;
mod runs;
mod scans;
mod settings;
mod setup;
mod standbys;
mod status;
mod storage;
mod targets;
pub mod text;
mod verification;
mod view;
mod vms;

pub use access::*;
pub use advice::*;
pub use alerts::*;
pub use approvals::*;
pub use confirmations::*;
pub use coordinators::*;
pub use copy_loss::*;
pub use encoded::*;
pub use enrolment::*;
pub use files::*;
pub use findings::*;
pub use general::*;
pub use groups::*;
pub use hosts::*;
pub use jobs::*;
pub use layout::*;
pub use point_access::*;
pub use points::*;
pub use previews::*;
pub use read_purpose::*;
pub use recovery::*;
pub use remedies::*;
pub use reports::*;
pub use restores::*;
pub use retention::*;
pub use rollbacks::*;
pub use runs::*;
pub use scans::*;
pub use settings::*;
pub use setup::*;
pub use standbys::*;
pub use status::*;
pub use storage::*;
pub use targets::*;
pub use verification::*;
pub use view::list;
pub use vms::*;
