//! Users and API tokens.

use outrider_api::access::{
    AccessWithdrawal, ApiToken, ApiTokenList, CreatedApiToken, NewApiToken, NewUser,
    RemoveAccessRequest, UserAnswer, UserChanges, UserList,
};
use outrider_api::list;
use outrider_coordinator::api::operator::access::users;
use outrider_proto::rpc;
use outrider_proto::time::DAY_MS;

use crate::auth::caller::{TOKEN_PREFIX, digest, new_secret};
use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::route::Route;

const MAX_TOKEN_DAYS: u64 = 366;

pub(crate) fn routes() -> Vec<Route> {
    outrider_api::user_calls!(Route)
}

async fn list_users(call: Call) -> ApiResult<UserList> {
    Ok(UserList { users: list(&users::list(&call.console.leader)) })
}

async fn add_user(call: Call, new: NewUser) -> ApiResult<UserAnswer> {
    let NewUser { name, role, password, groups } = new;
    if groups.as_ref().is_some_and(Vec::is_empty) {
        let message = "`groups` is empty; name a group, or omit the field for all of them";
        return Err(ApiError::bad_request(message).hint(""));
    }

    let request = rpc::AddUserRequest { name, role, password, groups: groups.unwrap_or_default() };
    Ok((&call.operator().add_user(request).await?).into())
}

async fn change_user(call: Call, changes: UserChanges) -> ApiResult<UserAnswer> {
    let UserChanges { role, password, second_factor, groups, all_groups, keep_tokens } = changes;
    if groups.as_ref().is_some_and(Vec::is_empty) && !all_groups {
        let message = "`groups` is empty; name a group, or send `all_groups` for all of them";
        return Err(ApiError::bad_request(message).hint(""));
    }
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
        all_groups,
        keep_tokens,
        force: false,
        groups: groups.unwrap_or_default(),
    };
    Ok((&users::change(&call.console.leader, request, None).await?).into())
}

async fn remove_user(call: Call, request: RemoveAccessRequest) -> ApiResult<AccessWithdrawal> {
    let request = rpc::RemoveUserRequest {
        name: call.parameter("user"),
        keep_tokens: request.keep_tokens,
        force: false,
    };
    Ok((&users::remove(&call.console.leader, request).await?).into())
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
    if !(1..=MAX_TOKEN_DAYS).contains(&new.valid_days) {
        return Err(ApiError::bad_request(format!(
            "an API token is valid for 1 to {MAX_TOKEN_DAYS} days"
        )));
    }
    let token = format!("{TOKEN_PREFIX}{}", new_secret());
    users::add_token(&call.console.leader, digest(&token), &new, new.valid_days * DAY_MS).await?;
    Ok(CreatedApiToken { name: new.name, role: new.role, token })
}

async fn remove_token(call: Call, request: RemoveAccessRequest) -> ApiResult<AccessWithdrawal> {
    let name = call.parameter("token");
    Ok((&users::remove_token(&call.console.leader, name, request.keep_tokens).await?).into())
}
