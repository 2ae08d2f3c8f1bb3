//! The console and the HTTP API: HTTPS for users and scripts, on a separate port.
//!
//! This is the only port that does not require a client certificate. Calls are made by logged-in
//! users or with API tokens, and [`routes`] defines which role may make which call. Calls use the
//! same functions as gRPC. A member that does not lead forwards calls to the leader ([`pass`]). If
//! no coordinator leads, it answers from its own state and reports how old that is.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`listener`], [`certificate`] | connections, and the certificate for browsers |
//! | [`site`] | a request from its arrival to its answer |
//! | [`routes`], [`gate`], [`call`] | the calls, who may make them, and their parameters |
//! | [`fabric`], [`vms`], [`groups`], [`jobs`], [`restores`], [`files`], [`report`], [`statistics`], [`alerts`], [`people`], [`events`] | the calls themselves |
//! | [`login`], [`second_factor`], [`provider`], [`tries`] | logins by password and by an identity provider; failed ones |
//! | [`shared`] | answers that open pages share |
//! | [`download`], [`csv`] | answers that browsers save |
//! | [`pages`] | the console's files, which are embedded in the program |

mod api;
mod assets;
mod auth;
mod console;
mod frontend;
pub mod guest_files;
mod http;
mod server;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

pub use frontend::ConsoleFrontend;
use outrider_coordinator::api::operator::OperatorService;
use outrider_coordinator::config::{AlertsConfig, OpenIdConfig, ProxyConfig};
use outrider_coordinator::leader::Leader;
use outrider_process::runtime::tasks::TaskSpawner;
use outrider_process::secret::kek::KeyEncryptionKey;
use outrider_state::State;
use server::site::Site;

/// What the console needs of the configuration.
pub(crate) struct ConsoleSetup {
    pub(crate) alerts: AlertsConfig,
    pub(crate) kek: KeyEncryptionKey,
    pub(crate) provider: Option<OpenIdConfig>,
    pub(crate) proxy: ProxyConfig,
}

/// What all calls share.
pub(crate) struct Console {
    leader: Arc<Leader>,
    operator: OperatorService,
    tries: Mutex<auth::rate_limit::Tries>,
    feed: api::events::Feed,
    shared: console::cache::Shared,
    growth: api::status::Growth,
    alerts: AlertsConfig,
    proxy: ProxyConfig,
    files: api::files::Files,
    /// Seals second factors.
    kek: KeyEncryptionKey,
    provider: Option<auth::provider::Provider>,
    line: server::forward::Line,
    /// When a leader was last known, Unix milliseconds. This member's state is at least that
    /// recent.
    led_ms: AtomicU64,
    tasks: TaskSpawner,
}

impl Console {
    fn new(
        leader: Arc<Leader>,
        files: api::files::Files,
        setup: ConsoleSetup,
        tasks: TaskSpawner,
    ) -> Self {
        let operator = OperatorService::new(Arc::clone(&leader), tasks.clone());
        let led_ms = AtomicU64::new(leader.member().clock().unix_millis());
        Self {
            leader,
            operator,
            tries: Mutex::default(),
            feed: api::events::Feed::default(),
            shared: console::cache::Shared::default(),
            growth: api::status::Growth::default(),
            alerts: setup.alerts,
            files,
            kek: setup.kek,
            provider: setup
                .provider
                .map(|config| auth::provider::Provider::new(config, setup.proxy.clone())),
            proxy: setup.proxy,
            line: server::forward::Line::default(),
            led_ms,
            tasks,
        }
    }

    fn now_ms(&self) -> u64 {
        self.leader.member().clock().unix_millis()
    }

    /// Reads the whole state, whatever the caller's scope. See [`http::call::Call::sight`].
    fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        self.leader.member().replica().read(look)
    }

    fn tries(&self) -> MutexGuard<'_, auth::rate_limit::Tries> {
        self.tries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the time if a leader is known.
    fn look_for_leader(&self) {
        if self.leader.has_leader() {
            self.led_ms.store(self.now_ms(), Ordering::Relaxed);
        }
    }

    /// Since when this member's answers may be out of date, Unix milliseconds.
    fn stale_since(&self) -> u64 {
        self.led_ms.load(Ordering::Relaxed)
    }
}
