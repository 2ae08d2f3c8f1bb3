//! Join tokens of machines, and revoked certificates.

use outrider_api::enrolment::{
    CreatedJoinToken, JoinTokenAnswer, JoinTokenList, JoiningRole, NewJoinToken, RevocationList,
    RevocationResult, RevokeRequest,
};
use outrider_api::list;
use outrider_process::identity::token::JoinToken;
use outrider_proto::error_code::NOT_REVOKED;
use outrider_proto::role::Role;
use outrider_proto::rpc;

use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::route::Route;

const DEFAULT_VALID_MS: u64 = 24 * 3_600_000;

pub(crate) fn routes() -> Vec<Route> {
    outrider_api::enrolment_calls!(Route)
}

async fn list_tokens(call: Call) -> ApiResult<JoinTokenList> {
    let reply = call.operator().list_join_tokens(rpc::ListJoinTokensRequest {}).await?;
    Ok(JoinTokenList { tokens: list(&reply.tokens) })
}

/// The state gets only the public key; the secret exists in the answer alone.
async fn create_token(call: Call, new: NewJoinToken) -> ApiResult<CreatedJoinToken> {
    let role = match new.role {
        JoiningRole::Node => Role::Node,
        JoiningRole::Storage => Role::Storage,
    };
    let mut addresses = new.addresses;
    if addresses.is_empty() {
        let members = call.console.leader.member().views().into_iter().filter(|peer| peer.member);
        addresses.extend(members.map(|peer| peer.address));
    }
    let valid_ms = new.valid_ms.unwrap_or(DEFAULT_VALID_MS);
    let expires_unix = call.console.now_ms().saturating_add(valid_ms) / 1000;
    let (identity, name) = (&call.console.identity, new.name.filter(|name| !name.is_empty()));
    let fabric = identity.peer().fabric.clone();
    let token =
        JoinToken::new(fabric, role, name.clone(), identity.ca_cert(), expires_unix, addresses);
    let request = rpc::CreateJoinTokenRequest {
        public_key: token.public_key().to_vec(),
        role: role.to_string(),
        name: name.unwrap_or_default(),
        valid_ms,
        uses: new.uses.unwrap_or(1),
        replace: new.replace,
        vm: new.vm,
    };
    let created = call.operator().create_join_token(request).await?;
    Ok(CreatedJoinToken { join: token.to_text(), token: (&created).into() })
}

async fn revoke_token(call: Call) -> ApiResult<JoinTokenAnswer> {
    let request = rpc::RevokeJoinTokenRequest { token_id: call.parameter("token") };
    Ok((&call.operator().revoke_join_token(request).await?).into())
}

async fn list_revoked(call: Call) -> ApiResult<RevocationList> {
    let reply = call.operator().list_revoked(rpc::ListRevokedRequest {}).await?;
    Ok(RevocationList { revoked: list(&reply.revoked) })
}

async fn revoke(
    call: Call,
    RevokeRequest { member, key, undo, keep_tokens }: RevokeRequest,
) -> ApiResult<RevocationResult> {
    let Some((role, name)) = member.split_once('/') else {
        return Err(ApiError::bad_request(format!(
            "`member` is `operator/NAME` or `coordinator/NAME`, not {member:?}"
        )));
    };
    // The operation cannot see the certificate of a call that came through the gRPC tunnel.
    if !undo && member == call.caller_name() {
        let message =
            format!("you are using a certificate of {member} now; use `outrider fabric revoke`");
        return Err(ApiError::new(&NOT_REVOKED, message));
    }
    let key = hex::decode(key.unwrap_or_default()).map_err(|error| {
        ApiError::bad_request(format!("`key` is not a hexadecimal SHA-256: {error}"))
    })?;
    let request = rpc::RevokeRequest {
        role: role.to_owned(),
        name: name.to_owned(),
        key,
        accept: undo,
        force: false,
        keep_tokens,
    };
    let reply = call.operator().revoke(request).await?;
    let last = reply.last_action_unix_ms;
    Ok(RevocationResult {
        member,
        revoked: !undo,
        last_action_unix_ms: (last != 0).then_some(last),
        withdrawal: reply.withdrawal.as_ref().map(Into::into),
    })
}
