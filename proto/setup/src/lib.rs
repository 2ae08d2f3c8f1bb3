//! A fabric on disk: its keys, the identities of its members, and their configuration files.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`config`] | the description of every configuration key; loading and checking of files |
//! | [`fabric`] | the folder that `outrider fabric init` creates |
//! | [`join`] | what a machine needs to join with a token |
//! | [`keys`] | the files of a key rotation: the new recovery kit, and key files |
//! | [`member`] | names and addresses of members, as an operator types them |
//! | [`site`] | the fabric of a single machine, for `outrider up` |

pub mod config;
mod error;
pub mod fabric;
pub mod join;
pub mod keys;
pub mod member;
mod rollback;
pub mod site;

pub use error::SetupError;
