//! Makes a withdrawal of access final. The tokens of whoever loses access end with it, and the answer
//! waits for a state backup, so that a recovery of the coordinators does not undo it.

use outrider_api as api;
use outrider_proto::ids::token_id;
use outrider_state::access::enrolment::TokenState;
use outrider_state::access::users::{ApiToken, UserChange};
use outrider_state::{Change, Outcome, State};
use tokio::sync::MutexGuard;
use tonic::Status;

use crate::access::actor;
use crate::api::facts::Topic;
use crate::leader::Leader;

/// The tokens that depend on somebody's access.
#[derive(Debug, Default)]
pub(super) struct DependentTokens {
    /// Each with its digest.
    api_tokens: Vec<(String, ApiToken)>,
    /// Public keys.
    join_tokens: Vec<[u8; 32]>,
}

impl DependentTokens {
    pub(super) fn state(&self, topic: &mut Topic) {
        let api::AccessWithdrawal { ended_tokens, ended_join_tokens, .. } = self.preview(false);

        for name in ended_tokens.iter().chain(&ended_join_tokens) {
            topic.add(&format!("token {name}"), name, &serde_json::json!({}));
        }
    }

    /// What would end. With `keep`, nothing does.
    pub(super) fn preview(&self, keep: bool) -> api::AccessWithdrawal {
        if keep {
            return api::AccessWithdrawal::default();
        }

        api::AccessWithdrawal {
            ended_tokens: self.api_tokens.iter().map(|(_, token)| token.name.clone()).collect(),
            ended_join_tokens: self.join_tokens.iter().map(token_id).collect(),
            not_durable: String::new(),
        }
    }
}

/// One change of access. They take turns, so that what one has checked still holds when it is
/// applied.
pub(super) struct AccessChange<'l> {
    leader: &'l Leader,
    turn: MutexGuard<'l, ()>,
    /// The state at its beginning.
    pub(super) state: State,
    withdrawal: api::AccessWithdrawal,
}

impl<'l> AccessChange<'l> {
    pub(super) async fn begin(leader: &'l Leader) -> Self {
        let turn = leader.changing_access.lock().await;
        let state = leader.member().replica().read(State::clone);

        Self { leader, turn, state, withdrawal: api::AccessWithdrawal::default() }
    }

    /// The tokens of a user or an operator, except those that `may_stay`.
    pub(super) fn tokens_of_person(
        &self,
        person: &str,
        may_stay: impl Fn(&ApiToken) -> bool,
    ) -> DependentTokens {
        let directory = &self.state.access;
        let mut tokens = self.api_tokens(|token| {
            directory.person_behind(&token.created_by) == person && !may_stay(token)
        });

        // A join token records an operator's name without the role.
        let short_name = person.strip_prefix("operator/").unwrap_or(person);
        tokens.join_tokens = self.join_tokens(|creator| {
            creator == short_name || directory.person_behind(creator) == person
        });
        tokens
    }

    /// What was created through a token. A script that replaces its own token keeps all that.
    pub(super) fn tokens_through(&self, parent: &ApiToken) -> DependentTokens {
        let own_token = self.state.access.token_of_caller(&actor::name());
        if own_token.is_some_and(|own| own == parent || own.descends_from(parent)) {
            return DependentTokens::default();
        }

        let mut tokens = self.api_tokens(|token| token.descends_from(parent));
        let descendants = tokens.api_tokens.iter().map(|(_, token)| token);
        let callers = Vec::from_iter(descendants.chain([parent]).map(ApiToken::caller));

        tokens.join_tokens = self.join_tokens(|creator| callers.iter().any(|it| it == creator));
        tokens
    }

    fn api_tokens(&self, is_dependent: impl Fn(&ApiToken) -> bool) -> DependentTokens {
        let now_ms = self.leader.now().unix_ms;
        let all = self.state.access.tokens.iter();
        let dependent = all.filter(|(_, token)| now_ms < token.expires_ms && is_dependent(token));

        DependentTokens {
            api_tokens: dependent.map(|(digest, token)| (digest.clone(), token.clone())).collect(),
            join_tokens: Vec::new(),
        }
    }

    fn join_tokens(&self, is_creator: impl Fn(&str) -> bool) -> Vec<[u8; 32]> {
        let now_ms = self.leader.now().unix_ms;
        let all = self.state.enrolment.tokens.iter();
        let open = all.filter(|(_, token)| {
            matches!(token.state(now_ms), TokenState::Open) && is_creator(&token.created_by)
        });

        open.filter_map(|(key, _)| hex::decode(key).ok()?.try_into().ok()).collect()
    }

    /// Ends the tokens, or with `keep` hands them over to the caller. This comes before the withdrawal
    /// itself, so that a command that fails in between can be repeated.
    pub(super) async fn end(&mut self, tokens: DependentTokens, keep: bool) -> Result<(), Status> {
        let caller = actor::name();
        if keep {
            return self.hand_over(tokens, &caller).await;
        }

        for (_, ApiToken { name, .. }) in tokens.api_tokens {
            self.change_users(UserChange::RemoveToken { name: name.clone() }).await?;
            self.withdrawal.ended_tokens.push(name);
        }
        for public_key in tokens.join_tokens {
            self.propose(Change::RevokeToken { public_key, by: caller.clone() }).await?;
            self.withdrawal.ended_join_tokens.push(token_id(&public_key));
        }
        Ok(())
    }

    async fn hand_over(&self, tokens: DependentTokens, caller: &str) -> Result<(), Status> {
        let directory = &self.state.access;
        let now_ms = self.leader.now().unix_ms;

        for (digest, token) in tokens.api_tokens {
            let removal = UserChange::RemoveToken { name: token.name.clone() };
            let addition = UserChange::AddToken {
                digest,
                name: token.name,
                role: token.role,
                valid_ms: token.expires_ms.saturating_sub(now_ms),
                by: directory.person_behind(caller).to_owned(),
                groups: token.groups,
                ancestors: [].into(),
            };

            // In one command, the token works without a gap.
            let both = [removal, addition].map(|change| Change::Users(Box::new(change)));
            self.propose(Change::Many(both.into())).await?;
        }
        Ok(())
    }

    pub(super) async fn change_users(&self, change: UserChange) -> Result<(), Status> {
        super::users::propose(self.leader, change).await
    }

    pub(super) async fn propose(&self, change: Change) -> Result<(), Status> {
        match self.leader.propose(change).await {
            Ok(Outcome::Refused(refusal)) => Err(crate::api::refused(&refusal)),
            Ok(_) => Ok(()),
            Err(error) => Err(crate::api::proposal(self.leader, error)),
        }
    }

    /// Lets the next change begin, and waits until this one would survive a recovery.
    pub(super) async fn make_final(self) -> api::AccessWithdrawal {
        drop(self.turn);

        api::AccessWithdrawal {
            not_durable: self.leader.await_durability().await,
            ..self.withdrawal
        }
    }
}
