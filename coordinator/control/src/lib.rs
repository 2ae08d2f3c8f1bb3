//! The leader's decisions, as functions of the replicated state, observations and time.

#![expect(missing_docs, reason = "public only for the coordinator's other crates")]

pub mod alarm;
pub mod alarm_rules;
pub mod capacity;
pub mod follow;
pub mod layout;
pub mod orphans;
pub mod protection;
pub mod receipts;
pub mod schedule;
pub mod settings;
pub mod test_restores;
#[cfg(test)]
mod testing;
pub mod wire;
