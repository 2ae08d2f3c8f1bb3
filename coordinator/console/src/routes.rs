//! All calls of the HTTP API, with the role that each one needs. A test compares `docs/console.md`
//! with this list.

use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use axum::routing::{MethodFilter, on};
use futures::future::BoxFuture;
use outrider_state::access::users::UserRole;

use crate::answer::{Answer, Failure};
use crate::call::Call;
use crate::{
    Console, alerts, events, fabric, files, gate, groups, jobs, login, people, report, restores,
    statistics, vms,
};

/// Who may make a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum May {
    /// Everyone, including callers that are not logged in.
    Anybody,
    /// Users and tokens with this role or a higher one.
    Role(UserRole),
}

/// A call of the HTTP API.
pub(super) struct Route {
    pub(super) method: MethodFilter,
    /// The HTTP method as text, for the manual and for tests.
    pub(super) verb: &'static str,
    pub(super) path: &'static str,
    pub(super) may: May,
    /// What the call does, as a clause.
    pub(super) does: &'static str,
    pub(super) run: fn(Call) -> BoxFuture<'static, Answer>,
}

macro_rules! routes {
    ($($verb:ident $path:literal, $may:expr, $does:literal, $run:path;)*) => {
        /// All calls.
        pub(super) static ROUTES: &[Route] = &[$(Route {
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
    GET "/session", May::Anybody, "who is logged in, with the proof for changes; null without a login", login::session;
    POST "/session", May::Anybody, "log in with `name`, `password`, and the `code` of a second factor", login::log_in;
    DELETE "/session", VIEWER, "log out", login::log_out;
    POST "/openid", May::Anybody, "begin a login by the identity provider; the answer has its `url`", login::leave;
    POST "/openid/session", May::Anybody, "end that login with the `code` and the `state` that the provider sent", login::come_back;
    POST "/password", VIEWER, "change one's own password, from `old` to `new`", login::password;
    GET "/second-factor", VIEWER, "a new secret for an authenticator app; it is not set yet", login::new_factor;
    POST "/second-factor", VIEWER, "set one's own second factor with `password`, `secret` and a `code`", login::set_factor;
    DELETE "/second-factor", VIEWER, "remove it with `password` and `code`", login::remove_factor;
    GET "/overview", VIEWER, "whether all VMs could be restored today, and which could not", fabric::overview;
    GET "/status", VIEWER, "the whole fabric, as `outrider status --json`", fabric::status;
    GET "/alarms", VIEWER, "what a person must act on", fabric::alarms;
    GET "/storage", VIEWER, "storage nodes, and how long their room lasts", fabric::storage;
    GET "/coordinators", VIEWER, "the coordinators", fabric::coordinators;
    GET "/hosts", VIEWER, "hypervisor hosts", fabric::hosts;
    GET "/groups", VIEWER, "protection groups", groups::list;
    POST "/groups", ADMIN, "create a group; its [fields](#groups)", groups::create;
    POST "/groups/preview", ADMIN, "members, runs and removed recovery points that these fields would lead to; `group`, `days`", groups::preview;
    GET "/groups/{group}", VIEWER, "one group with its members and next runs", groups::one;
    PATCH "/groups/{group}", ADMIN, "change a group; omitted fields keep their values", groups::edit;
    DELETE "/groups/{group}", ADMIN, "delete a group; `points` says whether to `keep` or `delete` recovery points", groups::delete;
    POST "/groups/{group}/pause", OPERATOR, "stop the schedule, or let it go on: `paused`", groups::pause;
    GET "/vms", VIEWER, "VMs; `search`, `condition`, `group`, `host`, `limit`, `offset`", vms::list;
    GET "/vms/{vm}", VIEWER, "one VM with its recovery points and its latest jobs", vms::one;
    GET "/points", VIEWER, "recovery points of `vm`, newest first; `limit`", vms::points;
    GET "/jobs", VIEWER, "jobs, newest first; `vm`, `state`, `host`, `group`, `days`, `limit`; `format`: `json` or `csv`", jobs::list;
    GET "/jobs/{job}", VIEWER, "one job with its attempts", jobs::one;
    POST "/jobs/{job}/cancel", OPERATOR, "cancel a job", jobs::cancel;
    GET "/failures", VIEWER, "how many jobs have failed since the caller last looked", jobs::failures;
    POST "/failures/seen", VIEWER, "the caller has looked at failed jobs", jobs::see_failures;
    GET "/report", VIEWER, "which VMs were protected throughout the last `days`, and proven restorable; `format`: `json` or `csv`", report::report;
    GET "/statistics", VIEWER, "backups of a `vm`, a `group` or all VMs: by day, by month, and ever", statistics::statistics;
    GET "/alerts", ADMIN, "the receivers of alerts", alerts::receivers;
    POST "/alerts/test", ADMIN, "send a test message to each receiver", alerts::test;
    GET "/moves", VIEWER, "the latest moves of VMs between hosts", fabric::moves;
    POST "/backups", OPERATOR, "start backups of `vm` or `group`; `kind`", jobs::back_up;
    POST "/restores/plan", RESTORES, "what a restore would do, without doing it", restores::plan;
    POST "/restores", RESTORES, "start a restore", restores::start;
    GET "/files", RESTORES, "volumes in a recovery point (`point`, or `vm` for the newest), or a directory; `disk`, `volume`, `path`", files::list;
    GET "/files/search", RESTORES, "files by `name`, on all volumes or below `path`", files::search;
    GET "/files/download", RESTORES, "the file at `path`, or the folder as a zip archive", files::download;
    POST "/files/restore", RESTORES, "restore `paths` of `point` or `vm` into a new folder below `folder` in the running VM; `disk`, `volume`", restores::files;
    GET "/events", VIEWER, "server-sent events: `job` with a job that changed, `changed` with what to ask for again", events::stream;
    GET "/audit", AUDITOR, "who did what, newest first; `before`, `limit`; `format` `csv` has all, oldest first", people::audit;
    GET "/users", ADMIN, "users", people::users;
    POST "/users", ADMIN, "add a user with `name`, `role` and `password`", people::add_user;
    PATCH "/users/{user}", ADMIN, "another `role` or `password`; `second_factor` false removes it; `groups` confines the user, an empty list does not", people::change_user;
    DELETE "/users/{user}", ADMIN, "remove a user and end its sessions", people::remove_user;
    GET "/tokens", ADMIN, "API tokens", people::tokens;
    POST "/tokens", ADMIN, "make an API token with `name`, `role`, `valid_days` and `groups`; the answer alone shows it", people::add_token;
    DELETE "/tokens/{token}", ADMIN, "remove an API token", people::remove_token;
}

pub(super) fn router() -> Router<Arc<Console>> {
    let router = ROUTES.iter().fold(Router::new(), |router, route| {
        let answer =
            move |axum::extract::State(console), request| gate::answer(route, console, request);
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
    use crate::gate::{Who, may};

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
