//! All calls of the HTTP API, with the role that each one needs. A test compares `docs/console.md`
//! with this list.

use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use axum::routing::{MethodFilter, on};
use futures::future::BoxFuture;
use outrider_state::access::users::UserRole;

use crate::Console;
use crate::api::access::{sessions, users};
use crate::api::{
    alerts, events, files, groups, inventory, jobs, report, restores, statistics, status,
};
use crate::http::call::Call;
use crate::http::dispatch;
use crate::http::error::{Answer, Failure};

/// Who may make a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum May {
    /// Everyone, including callers that are not logged in.
    Anybody,
    /// Users and tokens with this role or a higher one.
    Role(UserRole),
}

/// A call of the HTTP API.
pub(crate) struct Route {
    pub(crate) method: MethodFilter,
    /// The HTTP method as text, for the manual and for tests.
    pub(crate) verb: &'static str,
    pub(crate) path: &'static str,
    pub(crate) may: May,
    /// What the call does, as a clause.
    pub(crate) does: &'static str,
    pub(crate) run: fn(Call) -> BoxFuture<'static, Answer>,
}

macro_rules! routes {
    ($($verb:ident $path:literal, $may:expr, $does:literal, $run:path;)*) => {
        /// All calls.
        pub(crate) static ROUTES: &[Route] = &[$(Route {
            method: MethodFilter::$verb,
            verb: stringify!($verb),
            path: concat!("/api/v1", $path),
            may: $may,
            does: $does,
            run: |call| Box::pin($run(call)),
        },)*];
    };
}

const VIEWER: May = May::Role(UserRole::Viewer);
const AUDITOR: May = May::Role(UserRole::Auditor);
const OPERATOR: May = May::Role(UserRole::Operator);
const RESTORES: May = May::Role(UserRole::RestoreOperator);
const ADMIN: May = May::Role(UserRole::Admin);

routes! {
    GET "/session", May::Anybody, "who is logged in, with the proof for changes; null without a login", sessions::session;
    POST "/session", May::Anybody, "log in with `name`, `password`, and the `code` of a second factor", sessions::log_in;
    DELETE "/session", VIEWER, "log out", sessions::log_out;
    POST "/openid", May::Anybody, "begin a login by the identity provider; the answer has its `url`", sessions::leave;
    POST "/openid/session", May::Anybody, "end that login with the `code` and the `state` that the provider sent", sessions::come_back;
    POST "/password", VIEWER, "change one's own password, from `old` to `new`", sessions::password;
    GET "/second-factor", VIEWER, "a new secret for an authenticator app; it is not set yet", sessions::new_factor;
    POST "/second-factor", VIEWER, "set one's own second factor with `password`, `secret` and a `code`", sessions::set_factor;
    DELETE "/second-factor", VIEWER, "remove it with `password` and `code`", sessions::remove_factor;
    GET "/overview", VIEWER, "whether all VMs could be restored today, and which could not", status::overview;
    GET "/status", VIEWER, "the whole fabric, as `outrider status --json`", status::status;
    GET "/alarms", VIEWER, "what a person must act on", status::alarms;
    GET "/storage", VIEWER, "storage nodes, and how long their room lasts", status::storage;
    GET "/coordinators", VIEWER, "the coordinators", status::coordinators;
    GET "/hosts", VIEWER, "hypervisor hosts", status::hosts;
    GET "/groups", VIEWER, "protection groups", groups::list;
    POST "/groups", ADMIN, "create a group; its [fields](#groups)", groups::create;
    POST "/groups/preview", ADMIN, "members, runs and removed recovery points that these fields would lead to; `group`, `days`", groups::preview;
    GET "/groups/{group}", VIEWER, "one group with its members and next runs", groups::one;
    PATCH "/groups/{group}", ADMIN, "change a group; omitted fields keep their values", groups::edit;
    DELETE "/groups/{group}", ADMIN, "delete a group; `points` says whether to `keep` or `delete` recovery points", groups::delete;
    POST "/groups/{group}/pause", OPERATOR, "stop the schedule, or let it go on: `paused`", groups::pause;
    GET "/vms", VIEWER, "VMs; `search`, `condition`, `group`, `host`, `limit`, `offset`", inventory::list;
    GET "/vms/{vm}", VIEWER, "one VM with its recovery points and its latest jobs", inventory::one;
    GET "/points", VIEWER, "recovery points of `vm`, newest first; `limit`", inventory::points;
    GET "/jobs", VIEWER, "jobs, newest first; `vm`, `state`, `host`, `group`, `days`, `limit`; `format`: `json` or `csv`", jobs::list;
    GET "/jobs/{job}", VIEWER, "one job with its attempts", jobs::one;
    POST "/jobs/{job}/cancel", OPERATOR, "cancel a job", jobs::cancel;
    GET "/failures", VIEWER, "how many jobs have failed since the caller last looked", jobs::failures;
    POST "/failures/seen", VIEWER, "the caller has looked at failed jobs", jobs::see_failures;
    GET "/report", VIEWER, "which VMs were protected throughout the last `days`, and proven restorable; `format`: `json` or `csv`", report::report;
    GET "/statistics", VIEWER, "backups of a `vm`, a `group` or all VMs: by day, by month, and ever", statistics::statistics;
    GET "/alerts", ADMIN, "the receivers of alerts", alerts::receivers;
    POST "/alerts/test", ADMIN, "send a test message to each receiver", alerts::test;
    GET "/moves", VIEWER, "the latest moves of VMs between hosts", status::moves;
    POST "/backups", OPERATOR, "start backups of `vm` or `group`; `kind`", jobs::back_up;
    POST "/restores/plan", RESTORES, "what a restore would do, without doing it", restores::plan;
    POST "/restores", RESTORES, "start a restore", restores::start;
    GET "/files", RESTORES, "volumes in a recovery point (`point`, or `vm` for the newest), or a directory; `disk`, `volume`, `path`", files::list;
    GET "/files/search", RESTORES, "files by `name`, on all volumes or below `path`", files::search;
    GET "/files/download", RESTORES, "the file at `path`, or the folder as a zip archive", files::download;
    POST "/files/restore", RESTORES, "restore `paths` of `point` or `vm` into a new folder below `folder` in the running VM; `disk`, `volume`", restores::files;
    GET "/events", VIEWER, "server-sent events: `job` with a job that changed, `changed` with what to ask for again", events::stream;
    GET "/audit", AUDITOR, "who did what, newest first; `before`, `limit`; `format` `csv` has all, oldest first", users::audit;
    GET "/users", ADMIN, "users", users::users;
    POST "/users", ADMIN, "add a user with `name`, `role` and `password`", users::add_user;
    PATCH "/users/{user}", ADMIN, "another `role` or `password`; `second_factor` false removes it; `groups` confines the user, an empty list does not", users::change_user;
    DELETE "/users/{user}", ADMIN, "remove a user and end its sessions", users::remove_user;
    GET "/tokens", ADMIN, "API tokens", users::tokens;
    POST "/tokens", ADMIN, "make an API token with `name`, `role`, `valid_days` and `groups`; the answer alone shows it", users::add_token;
    DELETE "/tokens/{token}", ADMIN, "remove an API token", users::remove_token;
}

pub(crate) fn router() -> Router<Arc<Console>> {
    let router = ROUTES.iter().fold(Router::new(), |router, route| {
        let answer =
            move |axum::extract::State(console), request| dispatch::answer(route, console, request);
        router.route(route.path, on(route.method, answer))
    });
    let nothing = async || {
        let text = "there is no such call; docs/console.md lists them";
        Failure::bad_as(StatusCode::NOT_FOUND, text).into_response()
    };
    let no_method = async || {
        let text = "this call has another method; docs/console.md lists them";
        Failure::bad_as(StatusCode::METHOD_NOT_ALLOWED, text).into_response()
    };
    router.fallback(nothing).method_not_allowed_fallback(no_method)
}

#[cfg(test)]
mod tests {
    use outrider_coordinator::scope::Scope;

    use super::*;
    use crate::http::dispatch::{Who, may};

    /// Checks every role against every call.
    #[test]
    fn a_role_may_make_its_calls_and_no_others() {
        let count = |role: Option<UserRole>| {
            let who = role.map(|role| Who {
                name: "ann".into(),
                role,
                scope: Scope::default(),
                session: None,
            });
            let allowed = ROUTES.iter().filter(|route| may(route, who.as_ref()).is_ok());
            allowed.map(|route| format!("{} {}", route.verb, route.path)).collect::<Vec<_>>()
        };
        let logins = ["POST /api/v1/openid", "POST /api/v1/openid/session"];
        assert_eq!(count(None)[..2], ["GET /api/v1/session", "POST /api/v1/session"]);
        assert_eq!(count(None)[2..], logins);
        let viewer = count(Some(UserRole::Viewer));
        let changes = viewer.iter().filter(|call| !call.starts_with("GET"));
        assert_eq!(
            changes.collect::<Vec<_>>(),
            [
                "POST /api/v1/session",
                "DELETE /api/v1/session",
                "POST /api/v1/openid",
                "POST /api/v1/openid/session",
                "POST /api/v1/password",
                "POST /api/v1/second-factor",
                "DELETE /api/v1/second-factor",
                "POST /api/v1/failures/seen",
            ],
            "a viewer changes nothing but what is its own"
        );
        let has = |role: UserRole, call: &str| {
            let call = call.replace(" /", " /api/v1/");
            count(Some(role)).contains(&call)
        };
        for (call, first) in [
            ("POST /backups", UserRole::Operator),
            ("POST /jobs/{job}/cancel", UserRole::Operator),
            ("GET /audit", UserRole::Auditor),
            ("POST /groups/{group}/pause", UserRole::Operator),
            ("POST /restores/plan", UserRole::RestoreOperator),
            ("GET /files", UserRole::RestoreOperator),
            ("GET /files/search", UserRole::RestoreOperator),
            ("POST /files/restore", UserRole::RestoreOperator),
            ("GET /files/download", UserRole::RestoreOperator),
            ("POST /groups", UserRole::Admin),
            ("PATCH /groups/{group}", UserRole::Admin),
            ("DELETE /groups/{group}", UserRole::Admin),
            ("POST /restores", UserRole::RestoreOperator),
            ("GET /users", UserRole::Admin),
            ("POST /users", UserRole::Admin),
            ("POST /tokens", UserRole::Admin),
        ] {
            for role in UserRole::ALL {
                assert_eq!(has(role, call), role >= first, "{role}: {call}");
            }
        }
        assert_eq!(count(Some(UserRole::Admin)).len(), ROUTES.len());
    }

    #[test]
    fn the_manual_lists_each_call_with_its_role() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/console.md");
        let page = std::fs::read_to_string(page).expect("the page of the console");
        for route in ROUTES {
            let who = match route.may {
                May::Anybody => "anybody",
                May::Role(role) => role.as_str(),
            };
            let line = format!("| `{} {}` | {who} | {} |", route.verb, route.path, route.does);
            assert!(page.contains(&line), "docs/console.md lacks:\n{line}");
        }
    }
}
