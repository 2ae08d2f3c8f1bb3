//! Detects two processes with one identity. The attached one stays, the other one is refused, and
//! an alarm names both.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_control::alarm::{Alarm, Code};
use outrider_process::identity::PeerName;
use outrider_proto::error_code::IDENTITY_SHARED;
use outrider_proto::status::status;
use tonic::Status;

use super::{Leader, LeaderTerm};

/// After a change of leader, processes that the state does not know wait this long, so that known
/// ones attach first.
const FIRST: Duration = Duration::from_secs(2);
/// A refused process retries within this time.
const RETRIES: Duration = Duration::from_secs(15);

/// The attached process that holds an identity.
#[derive(Debug, Clone)]
pub(super) struct Holder {
    /// The address that it connected from.
    pub(super) address: String,
    /// When it was last heard, by the leader's monotonic clock.
    pub(super) heard: Duration,
}

/// A process that was refused because another one holds its identity.
#[derive(Debug)]
struct Rival {
    address: String,
    first: Duration,
    last: Duration,
}

/// Refused processes, by object.
#[derive(Debug, Default)]
pub(super) struct Rivals(BTreeMap<String, Rival>);

impl Rivals {
    fn refused(&mut self, object: &str, address: &str, now: Duration) {
        let rival = Rival { address: address.to_owned(), first: now, last: now };
        let rival = self.0.entry(object.to_owned()).or_insert(rival);
        if now.saturating_sub(rival.last) > RETRIES || rival.address != address {
            rival.first = now;
        }
        rival.last = now;
        address.clone_into(&mut rival.address);
    }

    /// Alarms about identities that two live processes use. A process that was just restarted may
    /// be refused because of its own old connection, so the alarm waits until the holder is heard
    /// again.
    fn alarms(&self, holder: impl Fn(&str) -> Option<Holder>, now: Duration) -> Vec<Alarm> {
        let trying = self.0.iter().filter(|(_, rival)| now.saturating_sub(rival.last) <= RETRIES);
        let both = trying.filter_map(|(object, rival)| {
            let holder = holder(object).filter(|holder| holder.heard > rival.first)?;
            Some(Alarm::new(
                Code::IdentityShared,
                object,
                format!(
                    "two processes run as {object}: the one at {} serves, the one at {} is refused",
                    holder.address, rival.address
                ),
                "stop one of them; if both are wanted, give one an identity and a data folder of its own",
            ))
        });
        both.collect()
    }
}

/// The answer to a refused process.
pub(crate) fn refusal(peer: &PeerName, holder: &str) -> Status {
    status(
        &IDENTITY_SHARED,
        format!(
            "another process runs as {peer}, at {holder}: stop one of them; if both are wanted, give one an identity and a data \
             folder of its own"
        ),
    )
}

impl Leader {
    /// Refuses a process whose identity another process holds, and returns the holder's address.
    /// `known`: the state lists this very process.
    pub(super) async fn held_by(
        &self,
        object: &str,
        address: &str,
        known: bool,
        holder: impl Fn(&LeaderTerm) -> Option<Holder>,
    ) -> Option<String> {
        let clock = self.member().clock();
        let began = self.with_term(|term| term.began).unwrap_or_default();
        let age = clock.monotonic().saturating_sub(began);
        if !known && age < FIRST {
            tokio::time::sleep(FIRST.saturating_sub(age)).await;
        }
        let now = clock.monotonic();
        self.with_term(|term| {
            let holder = holder(term)?;
            term.rivals.refused(object, address, now);
            Some(holder.address)
        })
        .flatten()
    }

    /// Alarms about identities that two processes use.
    pub(super) fn rival_alarms(&self) -> Vec<Alarm> {
        let now = self.member().clock().monotonic();
        let alarms = self.with_term(|term| term.rivals.alarms(|object| term.holder(object), now));
        alarms.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Duration = Duration::from_secs(1);

    fn holder(heard: Duration) -> Option<Holder> {
        Some(Holder { address: "10.0.0.1:9".to_owned(), heard })
    }

    #[test]
    fn two_that_live_are_an_alarm_and_a_restart_is_none() {
        let mut rivals = Rivals::default();
        rivals.refused("storage/s1", "10.0.0.2:9", S * 10);
        assert_eq!(
            rivals.alarms(|_| holder(S * 9), S * 11),
            [],
            "an old connection that is silent"
        );
        assert_eq!(rivals.alarms(|_| None, S * 11), [], "the other one has gone");
        let alarms = rivals.alarms(|_| holder(S * 11), S * 12);
        assert_eq!(alarms.len(), 1);
        assert!(alarms[0].what.contains("10.0.0.1:9") && alarms[0].what.contains("10.0.0.2:9"));
        assert_eq!(rivals.alarms(|_| holder(S * 39), S * 40), [], "it tries no more");
    }
}
