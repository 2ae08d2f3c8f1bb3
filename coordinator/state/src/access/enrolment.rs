//! Join tokens, the enrolment CA, and the keys of machines that joined.
//!
//! The state holds only the public key of a token, so the Raft log cannot be used to join.

use std::collections::BTreeMap;

use outrider_proto::ids::token_id;
use outrider_proto::role::Role;
use serde::{Deserialize, Serialize};

use super::revocation::RevocationRecord;
use crate::{Outcome, Refusal, State};

/// Maximum number of stored tokens.
const MAX_TOKENS: usize = 10_000;
/// Tokens that can no longer be used are forgotten after this time, in milliseconds. Until then, a
/// machine that tries one gets the reason why it does not work.
const EXPIRED_TOKEN_RETENTION_MS: u64 = 90 * 24 * 3_600_000;
/// Maximum number of machines that may join with one token.
pub const MAX_USES: u32 = 1_000;

/// Join tokens, and the CAs that sign and renew certificates.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Enrolment {
    /// The CA that signs certificates. `None` until a coordinator that has one leads.
    pub authority: Option<EnrolmentCa>,
    /// Tokens by public key, hexadecimal.
    pub tokens: BTreeMap<String, StoredJoinToken>,
    /// Keys of machines that joined, by `role/name`.
    pub members: BTreeMap<String, JoinedMember>,
    /// Refused certificates: by the SHA-256 of their public key, hexadecimal, or by `role/name` for
    /// all certificates of that name.
    pub revoked: BTreeMap<String, RevocationRecord>,
}

/// The CA that signs certificates of machines that join or renew.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EnrolmentCa {
    /// The CA's certificate, PEM.
    pub cert_pem: String,
    /// Its private key, wrapped by the key-encryption key.
    pub key: Vec<u8>,
}

/// A join token.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredJoinToken {
    pub role: Role,
    /// The only name that may join with the token. `None` allows any name.
    pub name: Option<String>,
    pub created_ms: u64,
    pub created_by: String,
    pub expires_ms: u64,
    pub uses: u32,
    pub used: Vec<TokenUse>,
    /// Whether the token may replace the key of a name that has joined already.
    pub replace: bool,
    pub revoked_by: Option<String>,
}

/// One use of a token.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TokenUse {
    pub name: String,
    /// SHA-256 of the machine's public key, hexadecimal.
    pub key: String,
    pub at_ms: u64,
}

/// A member that joined by a token.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JoinedMember {
    /// SHA-256 of the member's public key, hexadecimal.
    pub key: String,
    pub at_ms: u64,
    /// Id of the token.
    pub token: String,
}

/// A join token to be created.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NewToken {
    pub public_key: [u8; 32],
    pub role: Role,
    pub name: Option<String>,
    pub valid_ms: u64,
    pub uses: u32,
    pub replace: bool,
    pub by: String,
}

/// A machine that wants to join. It has proven that it holds both private keys.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// Public key of the token.
    pub token: [u8; 32],
    pub name: String,
    /// SHA-256 of the machine's public key, hexadecimal.
    pub key: String,
}

/// Whether a token can still be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenState {
    Open,
    UsedUp,
    Expired,
    Revoked,
}

impl TokenState {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::UsedUp => "used up",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
        }
    }
}

impl StoredJoinToken {
    pub fn state(&self, now: u64) -> TokenState {
        if self.revoked_by.is_some() {
            TokenState::Revoked
        } else if now >= self.expires_ms {
            TokenState::Expired
        } else if self.used.len() >= self.uses as usize {
            TokenState::UsedUp
        } else {
            TokenState::Open
        }
    }
}

/// The key of a member in [`Enrolment::members`].
pub fn member_key(role: Role, name: &str) -> String {
    format!("{role}/{name}")
}

impl State {
    /// Sets the CA. The first one stays, because several coordinators may bring the same
    /// one.
    pub(crate) fn set_enrolment_authority(&mut self, authority: EnrolmentCa) -> Outcome {
        self.enrolment.authority.get_or_insert(authority);
        Outcome::Done
    }

    pub(crate) fn create_token(&mut self, new: NewToken, now: u64) -> Outcome {
        let key = hex::encode(new.public_key);
        if self.enrolment.tokens.contains_key(&key) {
            return Outcome::Done;
        }
        self.enrolment.tokens.retain(|_, token| {
            token.state(now) == TokenState::Open
                || now < token.expires_ms + EXPIRED_TOKEN_RETENTION_MS
        });
        if self.enrolment.tokens.len() >= MAX_TOKENS {
            return Refusal::TooManyTokens(MAX_TOKENS).into();
        }
        let token = StoredJoinToken {
            role: new.role,
            name: new.name,
            created_ms: now,
            created_by: new.by,
            expires_ms: now.saturating_add(new.valid_ms),
            uses: new.uses,
            used: Vec::new(),
            replace: new.replace,
            revoked_by: None,
        };
        self.enrolment.tokens.insert(key, token);
        Outcome::Done
    }

    pub(crate) fn revoke_token(&mut self, public_key: [u8; 32], by: String) -> Outcome {
        match self.enrolment.tokens.get_mut(&hex::encode(public_key)) {
            Some(token) => {
                token.revoked_by.get_or_insert(by);
                Outcome::Done
            }
            None => Refusal::UnknownToken(token_id(&public_key)).into(),
        }
    }

    /// Adds a machine. A repeated request with the same name and key counts as the same use.
    pub(crate) fn enrol(&mut self, enrol: JoinRequest, now: u64) -> Outcome {
        let id = token_id(&enrol.token);
        let known = self.enrolment.tokens.get(&hex::encode(enrol.token));
        let Some(token) = known else { return Refusal::UnknownToken(id).into() };
        if let Some(wanted) = token.name.as_ref().filter(|name| **name != enrol.name) {
            return Refusal::TokenName { id, wanted: wanted.clone(), found: enrol.name }.into();
        }
        let again = token.used.iter().any(|u| u.name == enrol.name && u.key == enrol.key);
        match token.state(now) {
            TokenState::Revoked => {
                let by = token.revoked_by.clone().unwrap_or_default();
                return Refusal::TokenRevoked { id, by }.into();
            }
            TokenState::Expired => {
                return Refusal::TokenExpired { id, ago_ms: now - token.expires_ms }.into();
            }
            TokenState::UsedUp if !again => {
                let by = token.used.iter().map(|u| u.name.as_str()).collect::<Vec<_>>().join(", ");
                return Refusal::TokenUsedUp { id, by }.into();
            }
            TokenState::UsedUp | TokenState::Open => {}
        }
        if let Some(revoked) = self.enrolment.revoked.get(&enrol.key) {
            return revoked.refusal().into();
        }
        let (role, by) = (token.role, token.created_by.clone());
        let member = member_key(role, &enrol.name);
        let holder = self.enrolment.members.get(&member);
        let same_key = holder.is_some_and(|joined| joined.key == enrol.key);
        if !same_key && !token.replace && (holder.is_some() || self.knows(token.role, &enrol.name))
        {
            return Refusal::NameHeld { role: token.role, name: enrol.name }.into();
        }
        if !again {
            let used = TokenUse { name: enrol.name.clone(), key: enrol.key.clone(), at_ms: now };
            if let Some(token) = self.enrolment.tokens.get_mut(&hex::encode(enrol.token)) {
                token.used.push(used);
            }
        }
        if !same_key {
            self.refuse_former_keys(role, &enrol, &by, now);
            let joined = JoinedMember { key: enrol.key, at_ms: now, token: id };
            self.enrolment.members.insert(member, joined);
        }
        Outcome::Done
    }

    /// Refuses the machine that had the name before.
    fn refuse_former_keys(&mut self, role: Role, new: &JoinRequest, by: &str, now: u64) {
        let member = member_key(role, &new.name);
        let attached = self.hosts.get(&new.name).filter(|_| role == Role::Node);
        let joined = self.enrolment.members.get(&member).map(|joined| joined.key.clone());
        for key in attached.map(|host| host.key.clone()).into_iter().chain(joined) {
            if !key.is_empty() && key != new.key {
                let revoked =
                    RevocationRecord { member: member.clone(), at_ms: now, by: by.to_owned() };
                self.enrolment.revoked.entry(key).or_insert(revoked);
            }
        }
    }

    /// Whether a member of this role and name has worked in this fabric, with any certificate.
    fn knows(&self, role: Role, name: &str) -> bool {
        match role {
            Role::Node => self.hosts.contains_key(name),
            Role::Storage => self.storage.nodes.contains_key(name),
            Role::Coordinator | Role::Operator | Role::Reader => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::time::HOUR_MS;
    use proptest::prelude::*;

    use super::*;
    use crate::testing::World;
    use crate::{Change, Outcome, Refusal};

    fn new_token(n: u8, uses: u32) -> NewToken {
        NewToken {
            public_key: [n; 32],
            role: Role::Node,
            name: None,
            valid_ms: HOUR_MS,
            uses,
            replace: false,
            by: "ann".into(),
        }
    }

    fn enrol(world: &mut World, token: u8, name: &str, key: &str) -> Outcome {
        let (name, key) = (name.to_owned(), key.to_owned());
        world.apply(Change::Enrol(Box::new(JoinRequest { token: [token; 32], name, key })))
    }

    fn refusal(outcome: Outcome) -> Refusal {
        match outcome {
            Outcome::Refused(refusal) => refusal,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_token_is_good_for_its_uses_and_a_repeated_answer_is_not_a_second_use() {
        let mut world = World::new();
        world.apply(Change::CreateToken(Box::new(new_token(1, 2))));
        assert_eq!(enrol(&mut world, 1, "new1", "k1"), Outcome::Done);
        assert_eq!(enrol(&mut world, 1, "new1", "k1"), Outcome::Done, "the answer was lost");
        assert_eq!(enrol(&mut world, 1, "new2", "k2"), Outcome::Done);
        let text = refusal(enrol(&mut world, 1, "new3", "k3")).to_string();
        assert!(text.contains("new1, new2") && text.contains("token create"), "{text}");
        assert_eq!(enrol(&mut world, 1, "new2", "k2"), Outcome::Done, "used up, but the same");
    }

    #[test]
    fn a_held_name_is_not_taken_over_unless_the_operator_said_so() {
        let mut world = World::new();
        world.apply(Change::CreateToken(Box::new(new_token(1, 9))));
        // Attached with a certificate that was issued by hand.
        assert!(matches!(refusal(enrol(&mut world, 1, "hv1", "k")), Refusal::NameHeld { .. }));
        assert_eq!(enrol(&mut world, 1, "new", "k"), Outcome::Done);
        assert!(matches!(refusal(enrol(&mut world, 1, "new", "k2")), Refusal::NameHeld { .. }));
        // A storage node of that name is another machine.
        let storage = NewToken { role: Role::Storage, ..new_token(3, 9) };
        world.apply(Change::CreateToken(Box::new(storage)));
        assert!(matches!(refusal(enrol(&mut world, 3, "s1", "k")), Refusal::NameHeld { .. }));
        assert_eq!(enrol(&mut world, 3, "hv1", "k"), Outcome::Done);
        let replace = NewToken { name: Some("new".into()), replace: true, ..new_token(2, 1) };
        world.apply(Change::CreateToken(Box::new(replace)));
        assert!(matches!(refusal(enrol(&mut world, 2, "hv1", "k2")), Refusal::TokenName { .. }));
        assert_eq!(enrol(&mut world, 2, "new", "k2"), Outcome::Done);
        assert_eq!(world.state.enrolment.members["node/new"].key, "k2");
    }

    #[test]
    fn a_machine_whose_place_was_taken_is_refused() {
        let mut world = World::new();
        for (token, key) in [(1, "k1"), (2, "k2")] {
            let name = Some("hv1".to_owned());
            let replace = NewToken { name, replace: true, ..new_token(token, 1) };
            world.apply(Change::CreateToken(Box::new(replace)));
            assert_eq!(enrol(&mut world, token, "hv1", key), Outcome::Done);
        }
        for key in ["key of hv1", "k1"] {
            let revoked =
                world.state.revoked("node/hv1", key).map(|revoked| revoked.member.as_str());
            assert_eq!(revoked, Some("node/hv1"), "{key}");
        }
        assert!(world.state.revoked("node/hv1", "k2").is_none());
    }

    #[test]
    fn unknown_expired_and_revoked_tokens_are_distinguished() {
        let mut world = World::new();
        assert!(matches!(refusal(enrol(&mut world, 7, "n", "k")), Refusal::UnknownToken(_)));
        world.apply(Change::CreateToken(Box::new(new_token(1, 1))));
        world.apply(Change::CreateToken(Box::new(new_token(2, 1))));
        world.apply(Change::RevokeToken { public_key: [2; 32], by: "bob".into() });
        let text = refusal(enrol(&mut world, 2, "n", "k")).to_string();
        assert!(text.contains("revoked by bob"), "{text}");
        world.now += HOUR_MS + 5 * 60_000;
        let text = refusal(enrol(&mut world, 1, "n", "k")).to_string();
        assert!(text.contains("expired") && text.contains("5m"), "{text}");
        // After that time the token is forgotten, and then unknown.
        world.now += EXPIRED_TOKEN_RETENTION_MS;
        world.apply(Change::CreateToken(Box::new(new_token(3, 1))));
        assert_eq!(world.state.enrolment.tokens.len(), 1);
    }

    #[test]
    fn a_token_that_is_made_twice_is_one_token() {
        let mut world = World::new();
        world.apply(Change::CreateToken(Box::new(new_token(1, 1))));
        assert_eq!(enrol(&mut world, 1, "n", "k"), Outcome::Done);
        world.apply(Change::CreateToken(Box::new(new_token(1, 5))));
        assert!(matches!(refusal(enrol(&mut world, 1, "m", "k")), Refusal::TokenUsedUp { .. }));
    }

    #[derive(Debug, Clone)]
    enum Act {
        Create(u8, u32, bool),
        Revoke(u8),
        Enrol(u8, u8, u8),
        Wait(u64),
    }

    fn act() -> impl Strategy<Value = Act> {
        prop_oneof![
            2 => (0u8..4, 0u32..4, any::<bool>()).prop_map(|(t, u, r)| Act::Create(t, u, r)),
            1 => (0u8..4).prop_map(Act::Revoke),
            8 => (0u8..4, 0u8..4, 0u8..3).prop_map(|(t, n, k)| Act::Enrol(t, n, k)),
            1 => (0u64..HOUR_MS / 2).prop_map(Act::Wait),
        ]
    }

    proptest! {
        #[test]
        fn no_sequence_lets_more_in_than_the_operator_allowed(acts in prop::collection::vec(act(), 1..60)) {
            let mut world = World::new();
            for act in acts {
                let before = world.state.enrolment.clone();
                match act {
                    Act::Create(t, uses, replace) => {
                        let name = replace.then(|| "n0".to_owned());
                        let new = NewToken { name, replace, ..new_token(t, uses) };
                        world.apply(Change::CreateToken(Box::new(new)));
                    }
                    Act::Revoke(t) => {
                        world.apply(Change::RevokeToken { public_key: [t; 32], by: "x".into() });
                    }
                    Act::Wait(ms) => world.now += ms,
                    Act::Enrol(t, n, k) => {
                        let (name, key) = (format!("n{n}"), format!("k{k}"));
                        let outcome = enrol(&mut world, t, &name, &key);
                        let token = before.tokens.get(&hex::encode([t; 32]));
                        if outcome == Outcome::Done {
                            let token = token.expect("a token that exists");
                            prop_assert!(token.revoked_by.is_none() && world.now < token.expires_ms);
                            prop_assert!(token.name.as_ref().is_none_or(|wanted| *wanted == name));
                            let held = before.members.get(&member_key(Role::Node, &name));
                            prop_assert!(token.replace || held.is_none_or(|held| held.key == key));
                        } else {
                            prop_assert_eq!(&world.state.enrolment, &before, "a refusal changes nothing");
                        }
                    }
                }
                for token in world.state.enrolment.tokens.values() {
                    prop_assert!(token.used.len() <= token.uses as usize);
                }
            }
        }
    }
}
