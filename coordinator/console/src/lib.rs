//! The console and the HTTP API: HTTPS for users and scripts, on a separate port.
//!
//! This is the only port that does not require a client certificate. Calls are made by logged-in
//! users or with API tokens, and use the same operations as gRPC. A follower forwards calls to the
//! leader. Without a leader, it answers from its own state and reports how old that is.
//!
//! Each module imports only from those below it:
//!
//! | module | purpose |
//! | --- | --- |
//! | `frontend` | attaches all this to a coordinator |
//! | `server` | connections, TLS, and forwarding to the leader |
//! | `api` | the routes and their handlers, by feature |
//! | `assets` | the pages, which are embedded in the program |
//! | `http` | what a route is: authorization, typed input and output, OpenAPI |
//! | `console` | the state that calls share |
//! | `auth` | who is calling: sessions, tokens, CSRF, TOTP, OpenID Connect, LDAP, rate limits |
//! | `error`, `guest_files` | the error of all calls; the seam to the readers of guests' disks |

mod api;
mod assets;
mod auth;
mod console;
mod error;
mod frontend;
pub mod guest_files;
mod http;
mod server;

pub use console::SitePaths;
pub use frontend::ConsoleFrontend;
