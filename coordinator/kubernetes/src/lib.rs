//! What the Helm chart runs beside a fabric: it keeps the keys in Secrets, and the members in step
//! with the StatefulSets.

mod api;
mod error;
mod object;
mod reconcile;
mod scale_in;
mod scaling;
mod secrets;
mod stateful_set;

pub use error::KubernetesError;
pub use reconcile::{ReconcileArgs, reconcile};
pub use scale_in::{ScaleInArgs, scale_in};
pub use secrets::FabricSecrets;
