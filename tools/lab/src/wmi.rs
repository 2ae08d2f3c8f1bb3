//! The WMI interface of a host: instances, methods and their jobs.

pub(crate) mod classes;
pub(crate) mod jobs;
pub(crate) mod methods;
pub(crate) mod schema;
pub(crate) mod wql;
