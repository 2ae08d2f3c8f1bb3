//! Revokes certificates of operators and coordinators, and the trust in hosts.

use outrider_api as api;
use outrider_process::identity::PeerName;
use outrider_proto::error_code::{BAD_NAME, BAD_REQUEST, NOT_REVOKED};
use outrider_proto::role::Role;
use outrider_proto::status::status;
use outrider_raft::PeerView;
use outrider_state::access::distrust::DistrustRequest;
use outrider_state::access::enrolment::member_key;
use outrider_state::access::revocation::{CertificateSelector, RevocationChange, RevocationRecord};
use outrider_state::{Change, Command, Outcome, State};
use tonic::Status;

use super::withdrawals::AccessChange;
use crate::api::guard::CallerCertificate;
use crate::api::operator::{OperatorService, no_keys};
use crate::api::{facts, refused};

impl OperatorService {
    pub async fn revoke(
        &self,
        request: api::RevokeRequest,
    ) -> Result<api::RevocationResult, Status> {
        let by = self.caller.name.clone();
        let certificates = parse(&request)?;
        let last_action_unix_ms = self.read(|state| last_action(state, &certificates.member));
        let member = certificates.member.clone();
        let change = if request.undo {
            RevocationChange::Accept { certificates }
        } else {
            if !request.force {
                not_own(&certificates, self.caller.certificate.as_ref())?;
            }
            if let Some(name) = certificates.member.strip_prefix("coordinator/") {
                self.leader.member().poll_all().await;
                no_member(name, &self.leader.member().views())?;
            }
            RevocationChange::Revoke { certificates, by: by.clone() }
        };
        tracing::info!(operator = by, ?change, "asked to change what certificates are accepted");

        let mut access_change = AccessChange::begin(&self.leader).await;
        if !request.undo && member.starts_with("operator/") {
            let tokens = access_change.tokens_of_person(&member, |_| false);
            access_change.end(tokens, request.keep_tokens).await?;
        }
        access_change.propose(Change::Revocation(Box::new(change))).await?;

        let withdrawal = access_change.make_final().await;
        Ok(api::RevocationResult {
            member,
            revoked: !request.undo,
            last_action_unix_ms,
            withdrawal: Some(withdrawal),
        })
    }

    pub fn list_revoked(&self) -> api::RevocationList {
        let revoked = self.read(|state| state.enrolment.revoked.iter().map(view).collect());
        api::RevocationList { revoked }
    }

    pub async fn distrust_host(
        &self,
        name: &str,
        request: api::DistrustRequest,
    ) -> Result<api::DistrustResult, Status> {
        let by = self.caller.name.clone();
        let api::DistrustRequest { since_unix_ms: since_ms, plan } = request;
        let host = self.host_spelling(name)?;
        let at_ms = self.leader.member().clock().unix_millis();
        if since_ms > at_ms {
            return Err(Status::invalid_argument(
                "this time is in the future; name the last time at which the host was surely safe",
            ));
        }
        let ring = self.leader.keys().ok_or_else(no_keys)?;
        let mut state = self.read(State::clone);
        let successor = |old| ring.new_domain(state.keys.as_ref()).map(|new| (old, new));
        let keys = state.domains_in_use().into_iter().map(successor).collect::<Result<_, _>>();
        let keys = keys.map_err(|_| no_keys())?;
        let change =
            Change::Distrust(Box::new(DistrustRequest { host: host.clone(), since_ms, by, keys }));
        if let Outcome::Refused(refusal) = state.apply(Command { at_ms, change: change.clone() }) {
            return Err(refused(&refusal));
        }

        let consequences = consequences(&state, &host);
        facts::decide(|facts| {
            let effect = serde_json::json!({ "since_unix_ms": since_ms, "vms": consequences.vms });
            facts.topic(&format!("distrust host {host}")).add(&host, &host, &effect);
        })?;

        if !plan {
            self.propose(change).await?;
            self.leader.forget_host(&host).await;
            tracing::warn!(host, since_ms, "a host is distrusted");
            self.leader.await_durability().await;
        }
        Ok(api::DistrustResult {
            plan,
            host: name.to_owned(),
            since_unix_ms: since_ms,
            consequences,
        })
    }
}

/// What the distrust of a host means in this state.
fn consequences(state: &State, host: &str) -> api::DistrustConsequences {
    let incident = state.incidents.iter().rfind(|incident| incident.host == host);
    let vms = incident.into_iter().flat_map(|incident| &incident.vms);
    let outdated = state.bases.iter().filter(|(vm, base)| base.domain != state.domain_of(vm));
    let sizes: Vec<u64> =
        outdated.map(|(_, base)| base.binding.disks.iter().map(|disk| disk.size).sum()).collect();
    api::DistrustConsequences {
        suspect_points: state.points.values().filter_map(|point| state.incident_of(point)).count()
            as u64,
        vms: vms
            .map(|key| state.vms.get(key).map_or_else(|| key.to_string(), |vm| vm.name.clone()))
            .collect(),
        full_backups: sizes.len() as u64,
        disk_bytes: sizes.iter().sum(),
    }
}

fn parse(request: &api::RevokeRequest) -> Result<CertificateSelector, Status> {
    let member = &request.member;
    let Some((role, name)) = member.split_once('/') else {
        let why = format!("`member` is `operator/NAME` or `coordinator/NAME`, not {member:?}");
        return Err(status(&BAD_REQUEST, why));
    };

    let role = match role.parse() {
        Ok(role @ (Role::Operator | Role::Coordinator | Role::Reader)) => role,
        Ok(Role::Node) => {
            return Err(status(
                &NOT_REVOKED,
                "a host's certificate is revoked when the host leaves the fabric: `outrider host \
                 retire`, then `outrider host remove`",
            ));
        }
        Ok(Role::Storage) => {
            return Err(status(
                &NOT_REVOKED,
                "a storage node is refused when it was removed from the fabric: `outrider storage remove`",
            ));
        }
        Err(()) => {
            return Err(Status::invalid_argument(format!(
                "{role:?} is not a role: operator or coordinator"
            )));
        }
    };
    if !PeerName::is_valid_name(name) {
        let why = format!("{name:?} cannot be the name in a certificate");
        return Err(status(&BAD_NAME, why));
    }

    let key = hex::decode(request.key.as_deref().unwrap_or_default()).map_err(|error| {
        status(&BAD_REQUEST, format!("`key` is not a hexadecimal SHA-256: {error}"))
    })?;
    let key = match key.len() {
        0 => None,
        32 => Some(hex::encode(&key)),
        found => {
            let why = format!("a key's SHA-256 has 32 bytes, not {found}");
            return Err(Status::invalid_argument(why));
        }
    };
    Ok(CertificateSelector { member: member_key(role, name), key })
}

/// Keeps operators from locking themselves out by accident.
fn not_own(
    certificates: &CertificateSelector,
    shown: Option<&CallerCertificate>,
) -> Result<(), Status> {
    match shown.filter(|shown| certificates.include(&shown.member, &shown.key)) {
        Some(shown) => Err(status(
            &NOT_REVOKED,
            format!(
                "you are using a certificate of {} now and would lose access; use another operator's identity, or add --force",
                shown.member
            ),
        )),
        None => Ok(()),
    }
}

/// A member is removed first. Otherwise its vote would be lost, but still counted. `name`: that of
/// the coordinator whose certificate is to be revoked.
fn no_member(name: &str, views: &[PeerView]) -> Result<(), Status> {
    for PeerView { id, facts, .. } in views.iter().filter(|view| view.member) {
        let why = match facts {
            Some(facts) if facts.name == name => format!("coordinator {name} is a member"),
            Some(_) => continue,
            None => format!("coordinator {id} does not answer and may be {name}"),
        };
        return Err(status(
            &NOT_REVOKED,
            format!("{why}; first run `outrider coordinator remove {id}`"),
        ));
    }
    Ok(())
}

/// When the member last changed something. Shows the operator whether the name is spelled correctly.
fn last_action(state: &State, member: &str) -> Option<u64> {
    let mut entries = state.audit.before(u64::MAX);
    entries.find(|(_, entry)| entry.by == member).map(|(_, entry)| entry.at_ms)
}

fn view((entry, revoked): (&String, &RevocationRecord)) -> api::RevokedCertificate {
    api::RevokedCertificate {
        member: revoked.member.clone(),
        key: (*entry != revoked.member).then(|| entry.clone()),
        at_unix_ms: revoked.at_ms,
        by: revoked.by.clone(),
    }
}

#[cfg(test)]
mod tests {
    use outrider_raft::peers::MemberFacts;

    use super::*;

    fn request(role: &str, name: &str, key: &[u8]) -> api::RevokeRequest {
        api::RevokeRequest {
            member: format!("{role}/{name}"),
            key: (!key.is_empty()).then(|| hex::encode(key)),
            ..api::RevokeRequest::default()
        }
    }

    #[test]
    fn only_operators_and_coordinators_lose_certificates_here() {
        let ann = parse(&request("operator", "ann", &[])).expect("good");
        assert_eq!(ann, CertificateSelector { member: "operator/ann".into(), key: None });
        let key = parse(&request("coordinator", "c3", &[7; 32])).expect("good").key;
        assert_eq!(key, Some("07".repeat(32)));
        for (role, name, key, says) in [
            ("node", "hv1", &[][..], "host retire"),
            ("storage", "s1", &[], "storage remove"),
            ("king", "x", &[], "not a role"),
            ("operator", "", &[], "cannot be the name"),
            ("operator", "ann", &[1, 2], "not 2"),
        ] {
            let refused = parse(&request(role, name, key)).expect_err(says);
            assert!(refused.message().contains(says), "{refused:?}");
        }
    }

    #[test]
    fn the_certificate_in_use_and_those_of_members_are_protected() {
        let shown = CallerCertificate { member: "operator/ann".into(), key: "k".into() };
        let of = |member: &str| CertificateSelector { member: member.into(), key: None };
        assert!(not_own(&of("operator/ann"), Some(&shown)).is_err());
        assert!(not_own(&of("operator/bob"), Some(&shown)).is_ok());
        assert!(not_own(&of("operator/ann"), None).is_ok(), "a user of the console");

        let facts = |name: &str| Some(MemberFacts { name: name.into(), ..MemberFacts::default() });
        let mut views =
            [PeerView { id: 3, member: true, facts: facts("c3"), ..PeerView::default() }];
        let refused = no_member("c3", &views).expect_err("it votes");
        assert!(refused.message().contains("coordinator remove 3"), "{refused:?}");
        assert!(no_member("c4", &views).is_ok());
        views[0].facts = None;
        assert!(no_member("c4", &views).is_err(), "the unreachable member may be c4");
        views[0].member = false;
        assert!(no_member("c3", &views).is_ok(), "it was removed");
    }
}
