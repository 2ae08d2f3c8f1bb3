//! What the console and the metrics cost: single requests, and many pages that stay open.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::facts::Facts;
use futures::future::try_join_all;
use outrider_api as api;
use outrider_client::Operator;
use outrider_process::identity::Identity;
use outrider_settings::group::GroupSettings;
use outrider_settings::role::UserRole;
use outrider_settings::schedule::ScheduleChanges;
use outrider_terminal::CommandError;

use tokio::sync::Notify;

use super::{Args, CoordinatorProcesses, Distribution, Fleet, Measurement};
use crate::http::{Connection, metric};

/// Goals for 95% of the requests.
const OVERVIEW_GOAL: Duration = Duration::from_millis(50);
const LIST_GOAL: Duration = Duration::from_millis(300);
const SCRAPE_GOAL: Duration = Duration::from_millis(50);
/// Goal for all open consoles together, percent of a core.
const CPU_PERCENT_GOAL: f64 = 5.0;
/// Number of timed requests of each kind, and the pause that spreads them over the leader's periodic
/// work.
const REQUESTS: usize = 60;
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// The pages that consoles show, in turn.
const PAGES: [&str; 3] = ["/api/v1/overview", "/api/v1/vms?limit=100", "/api/v1/jobs?limit=100"];
/// Shortest time between two loads of a page, as in the console's `main.js`.
const MIN_RELOAD_INTERVAL: Duration = Duration::from_secs(3);

pub(super) async fn measure(
    args: &Args,
    members: &CoordinatorProcesses,
    fleet: &Fleet,
    operator: &Operator,
) -> Result<Vec<Measurement>, CommandError> {
    // VMs with a calendar take longer to judge. Its run is half a day away.
    let hour = (jiff::Timestamp::now().as_second() / 3600 + 12) % 24;
    let rules = Some(vec![format!("daily at {hour:02}:00")]);
    let schedule = ScheduleChanges { rules, zone: Some("UTC".into()), ..Default::default() };
    let group = GroupSettings {
        name: Some("nightly".into()),
        name_patterns: Some(vec!["*".into()]),
        schedule,
        ..Default::default()
    };
    operator.call(api::group_calls::create(), &group).await?;
    let token = api::NewApiToken {
        name: "bench".into(),
        role: UserRole::Viewer,
        valid_days: 1,
        groups: Vec::new(),
    };
    let created = operator.call(api::user_calls::create_token(), &token).await?;
    let (token, identity) = (created.token.as_str(), operator.identity());

    let leader = operator.status().await?.leader_id;
    let of_leader = |service| {
        let address = members.serving(service).remove(&leader);
        address
            .ok_or_else(|| CommandError::new(format!("coordinator c{leader} serves no {service}")))
    };
    let console = Connection::console(of_leader("console")?, identity, token)?;
    let mut measures = vec![
        timed("console: overview", &console, PAGES[0], OVERVIEW_GOAL).await?,
        timed("console: list of VMs", &console, PAGES[1], LIST_GOAL).await?,
    ];
    let metrics = Connection::plain(of_leader("metrics")?)?;
    measures.push(timed("one scrape of the leader", &metrics, "/metrics", SCRAPE_GOAL).await?);

    let busy = async || {
        let (began, before) = (Instant::now(), cpu_seconds(members).await?);
        fleet.keep_busy(operator, args.migrate_for).await?;
        Ok::<_, CommandError>(
            (cpu_seconds(members).await? - before) / began.elapsed().as_secs_f64() * 100.0,
        )
    };
    let without = busy().await?;
    let loads = AtomicU64::new(0);
    let addresses: Vec<SocketAddr> = members.serving("console").into_values().collect();
    let pages = (0..args.consoles as usize).map(|n| {
        let (address, page) =
            (addresses[n % addresses.len()], PAGES[n / addresses.len() % PAGES.len()]);
        stay_open(address, identity, token, page, &loads)
    });
    let with = tokio::select! {
        with = busy() => with?,
        Err(failure) = try_join_all(pages) => return Err(failure),
    };
    let (cost, loads) = (with - without, loads.into_inner());
    let text =
        format!("{cost:.1}% of a core ({with:.1}% with, {without:.1}% without), {loads} loads");
    let facts = Facts::ConsoleLoad {
        consoles: args.consoles,
        percent: cost,
        without_percent: without,
        loads,
    };
    measures.push(
        Measurement::plain("open consoles: cost to all coordinators", text, facts)
            .goal(format!("{CPU_PERCENT_GOAL}%"), cost < CPU_PERCENT_GOAL),
    );
    Ok(measures)
}

/// Times requests whose answers are computed anew, from sending to the last byte.
async fn timed(
    name: &'static str,
    connection: &Connection,
    path: &str,
    goal: Duration,
) -> Result<Measurement, CommandError> {
    let mut times = Distribution::default();
    for _ in 0..REQUESTS {
        let began = Instant::now();
        connection.get(path).await?;
        times.add(began.elapsed());
        tokio::time::sleep(REQUEST_INTERVAL).await;
    }
    let measure = Measurement::plain(name, times.text(), times.facts());
    Ok(measure.goal(format!("95% in {} ms", goal.as_millis()), times.share(0.95) < goal))
}

/// Follows the events and reloads a page after changes, as a browser does. Ends only with an error.
async fn stay_open(
    address: SocketAddr,
    identity: &Identity,
    token: &str,
    page: &str,
    loads: &AtomicU64,
) -> Result<(), CommandError> {
    let connect = || {
        let mut connection = Connection::console(address, identity, token)?;
        connection.headers.push(("x-outrider-refresh", "1".to_owned()));
        Ok::<_, CommandError>(connection)
    };
    let changed = Notify::new();
    let listen = async {
        let connection = connect()?;
        let mut events = connection.open("/api/v1/events").await?;
        while let Some(part) = events.chunk().await? {
            if String::from_utf8_lossy(&part).contains("event: changed") {
                changed.notify_one();
            }
        }
        Err(CommandError::new("the events of a console ended, probably because the leader changed")
            .hint("Run the benchmark again on a machine without other load."))
    };
    let reload = async {
        let connection = connect()?;
        loop {
            changed.notified().await;
            connection.get(page).await?;
            loads.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(MIN_RELOAD_INTERVAL).await;
        }
    };
    tokio::select! {
        ended = listen => ended,
        ended = reload => ended,
    }
}

/// Processor time of all coordinators so far.
async fn cpu_seconds(members: &CoordinatorProcesses) -> Result<f64, CommandError> {
    let mut sum = 0.0;
    for address in members.serving("metrics").into_values() {
        let unknown = || {
            CommandError::new("coordinators report their processor time on Linux only")
                .hint("Omit --consoles.")
        };
        sum += metric(address, "process_cpu_seconds_total").await?.ok_or_else(unknown)?;
    }
    Ok(sum)
}
