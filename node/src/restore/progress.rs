//! What an attempt of a restore records for the next one.
//!
//! | file | job |
//! | --- | --- |
//! | `file` | the progress file in the VM's folder, which any host of the cluster can read |
//! | `folder_index` | the folders that restores on this host have begun, which outlive failed jobs |
//! | `host_record` | keeps a restore from starting over when that file is out of reach, or already removed |

pub(crate) mod file;
pub(crate) mod folder_index;
pub(crate) mod host_record;
