//! Users and API tokens.

use outrider_api::access::{
    ApiToken, ApiTokenList, CreatedApiToken, NewApiToken, NewUser, UserAnswer, UserChanges,
    UserList,
};
use outrider_api::general::Empty;
use outrider_api::list;
use outrider_coordinator::api::operator::access::users;
use outrider_proto::rpc;
use outrider_state::access::users::UserChange;

use crate::auth::caller::{TOKEN_PREFIX, digest, new_secret};
use crate::auth::directory;
use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::route::Route;

const DAY_MS: u64 = 24 * 3_600_000;
const MAX_TOKEN_DAYS: u64 = 366;

pub(crate) fn routes() -> Vec<Route> {
    outrider_api::user_calls!(Route)
}

async fn list_users(call: Call) -> ApiResult<UserList> {
    Ok(UserList { users: list(&users::list(&call.console.leader)) })
}

async fn add_user(call: Call, NewUser { name, role, password }: NewUser) -> ApiResult<UserAnswer> {
    let request = rpc::AddUserRequest { name, role, password };
    Ok((&call.operator().add_user(request).await?).into())
}

async fn change_user(call: Call, changes: UserChanges) -> ApiResult<UserAnswer> {
    let UserChanges { role, password, second_factor, groups } = changes;
    if second_factor == Some(true) {
        return Err(ApiError::bad_request(
            "users set their second factor themselves; `false` removes it",
        ));
    }
    let request = rpc::ChangeUserRequest {
        name: call.parameter("user"),
        role,
        password,
        remove_second_factor: second_factor.is_some(),
        all_groups: groups.as_ref().is_some_and(Vec::is_empty),
        groups: groups.unwrap_or_default(),
    };
    Ok((&users::change(&call.console.leader, request, None).await?).into())
}

async fn remove_user(call: Call) -> ApiResult<Empty> {
    users::remove(&call.console.leader, call.parameter("user")).await?;
    Ok(Empty {})
}

async fn list_tokens(call: Call) -> ApiResult<ApiTokenList> {
    let now = call.console.now_ms();
    let tokens = call.console.read(|state| {
        let valid = state.access.tokens.values().filter(|token| now < token.expires_ms);
        let tokens = valid.map(|token| ApiToken {
            name: token.name.clone(),
            role: token.role,
            created_unix_ms: token.created_ms,
            created_by: token.created_by.clone(),
            expires_unix_ms: token.expires_ms,
            groups: users::group_names(state, &token.groups),
        });
        tokens.collect()
    });
    Ok(ApiTokenList { tokens })
}

async fn create_token(call: Call, new: NewApiToken) -> ApiResult<CreatedApiToken> {
    let NewApiToken { name, role, valid_days, groups } = new;
    if !(1..=MAX_TOKEN_DAYS).contains(&valid_days) {
        return Err(ApiError::bad_request(format!(
            "an API token is valid for 1 to {MAX_TOKEN_DAYS} days"
        )));
    }
    let token = format!("{TOKEN_PREFIX}{}", new_secret());
    // A token that a directory user's token creates must end with that account, too.
    let caller = call.caller_name();
    let owner = call.console.read(|state| {
        directory::owner_of(state, caller.strip_prefix("token/")?).map(|(name, _)| name.clone())
    });
    let add = UserChange::AddToken {
        digest: digest(&token),
        name: users::valid_name(&name)?,
        role,
        groups: users::scope_of(&call.console.leader, &groups, role)?,
        valid_ms: valid_days * DAY_MS,
        by: owner.unwrap_or(caller),
    };
    users::propose(&call.console.leader, add).await?;
    Ok(CreatedApiToken { name, role, token })
}

async fn remove_token(call: Call) -> ApiResult<Empty> {
    let remove = UserChange::RemoveToken { name: call.parameter("token") };
    users::propose(&call.console.leader, remove).await?;
    Ok(Empty {})
}
