//! Keeps a fabric in step with its two StatefulSets.
//!
//! Every round reads the StatefulSets and the fabric anew and takes one step for each, so the process
//! may be stopped at any time.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use outrider_api::{AddCoordinatorRequest, DrainRequest, coordinator_calls, layout_calls};
use outrider_client::Operator;
use outrider_process::identity::Identity;
use outrider_process::io::fs;
use tempfile::TempDir;
use tokio::time::Instant;

use crate::api::ApiClient;
use crate::object::{ObjectKind, Patch, TextMap};
use crate::scaling::{PodCounts, ScalingStep, coordinator_step, storage_step};
use crate::stateful_set::{JOINED, REFUSED, SCALE_TO, STATUS, StatefulSet};
use crate::{FabricSecrets, KubernetesError};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Secrets are also checked whenever the number of storage pods changes.
const SECRETS_INTERVAL: Duration = Duration::from_secs(30);
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const ROUND_TIMEOUT: Duration = Duration::from_secs(120);
/// Pod N is member N+1 at first, then N+11, N+21 and so on.
const MEMBER_ID_STEP: u64 = 10;

/// What the reconciler manages.
#[derive(Debug, Args)]
pub struct ReconcileArgs {
    /// The StatefulSet of the coordinators
    #[arg(long, value_name = "NAME")]
    coordinator_set: String,
    /// The StatefulSet of the storage nodes
    #[arg(long, value_name = "NAME")]
    storage_set: String,
    /// The ConfigMap that gives new ids to the pods of removed coordinators
    #[arg(long, value_name = "NAME")]
    members: String,
    /// The Secret with the operator's identity that this command uses
    #[arg(long, value_name = "NAME")]
    identity_secret: String,
    /// A coordinator's address inside the cluster; once for each pod, in their order
    #[arg(long = "peer", value_name = "ADDR", required = true)]
    peers: Vec<String>,
    /// Neither create nor update Secrets
    #[arg(long)]
    external_secrets: bool,
    /// Neither drain storage pods nor add them to the layout
    #[arg(long)]
    manual_storage: bool,
    #[command(flatten)]
    secrets: FabricSecrets,
}

/// Runs until it is dropped, unless the API's options are unusable. `describe` words the error of a
/// round for `log` and for the StatefulSet's status.
pub async fn reconcile(
    args: ReconcileArgs,
    log: fn(&str),
    describe: fn(KubernetesError) -> String,
) -> Result<Infallible, KubernetesError> {
    let api = args.secrets.api.connect()?;
    let logged = BTreeMap::new();
    let mut reconciler =
        Reconciler { args, api, log, describe, session: None, secrets_checked: None, logged };
    loop {
        let round = tokio::time::timeout(ROUND_TIMEOUT, Box::pin(reconciler.round())).await;
        let result = round.unwrap_or(Err(KubernetesError::RoundTimeout));
        reconciler.log_change("reconciler", result.err().map(describe));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

struct Reconciler {
    args: ReconcileArgs,
    api: ApiClient,
    log: fn(&str),
    describe: fn(KubernetesError) -> String,
    /// The client of the fabric, and the folder of its identity.
    session: Option<(Operator, TempDir)>,
    /// When the Secrets were last checked, and for how many storage pods.
    secrets_checked: Option<(Instant, usize)>,
    /// The last line about each subject.
    logged: BTreeMap<String, String>,
}

/// The outcome of a step, as it is recorded in the StatefulSet.
#[derive(Default)]
struct SetUpdate {
    status: String,
    replicas: Option<usize>,
    joined: Option<usize>,
    /// A new request; the old one ends whenever `replicas` is set.
    scale_to: Option<usize>,
}

impl Reconciler {
    async fn round(&mut self) -> Result<(), KubernetesError> {
        let coordinators = StatefulSet::get(&self.api, &self.args.coordinator_set).await?;
        let Some(storage) = StatefulSet::get(&self.api, &self.args.storage_set).await? else {
            return Ok(());
        };
        let is_recent = |(at, pods): (Instant, usize)| {
            at.elapsed() < SECRETS_INTERVAL && pods == storage.replicas()
        };
        if !self.secrets_checked.is_some_and(is_recent) {
            let synced = self.sync_secrets(&storage, coordinators.as_ref()).await;
            self.log_change("Secrets", synced.err().map(self.describe));
            self.session = Some(self.open_session().await?);
            self.secrets_checked = Some((Instant::now(), storage.replicas()));
        }
        let managed = coordinators.iter().chain((!self.args.manual_storage).then_some(&storage));
        // A set without pods was stopped on purpose.
        for set in managed.filter(|set| set.replicas() > 0) {
            let update = self.step(set).await.unwrap_or_else(|error| SetUpdate {
                status: (self.describe)(error),
                ..SetUpdate::default()
            });
            self.record(set, update).await?;
        }
        Ok(())
    }

    async fn sync_secrets(
        &self,
        storage: &StatefulSet,
        coordinators: Option<&StatefulSet>,
    ) -> Result<(), KubernetesError> {
        if self.args.external_secrets {
            return Ok(());
        }
        let mut secrets = self.args.secrets.clone();
        secrets.storage.truncate(storage.replicas().max(1));
        // Without Helm's hooks, the StatefulSets and their claims are created before the Secrets.
        let sets = || coordinators.into_iter().chain([storage]);
        let is_new = sets().all(|set| set.joined().is_none());
        let new_since = sets().filter_map(StatefulSet::created).min().filter(|_| is_new);
        let folder = tempfile::tempdir()?;
        let dir = folder.path().join("fabric");
        for name in secrets.create_missing(&self.api, &dir, new_since).await? {
            (self.log)(&format!("created Secret {name}"));
        }
        let mut registered = Vec::new();
        if let Some((operator, _)) = &self.session
            && secrets.storage.iter().any(|pod| pod.host.is_none())
            && let Ok(status) = operator.status().await
        {
            registered = status.storage;
        }
        secrets.refresh(&self.api, &dir, &registered, self.log).await
    }

    async fn open_session(&self) -> Result<(Operator, TempDir), KubernetesError> {
        let name = &self.args.identity_secret;
        let files = self.api.secret(name).await?;
        let files = files.ok_or_else(|| KubernetesError::NoIdentity(name.clone()))?;
        let dir = tempfile::tempdir()?;
        for (file, bytes) in &files {
            fs::write_private(&dir.path().join(file), bytes)?;
        }
        let identity = Arc::new(Identity::load(dir.path())?);
        Ok((Operator::new(self.args.peers.clone(), identity, LEADER_TIMEOUT), dir))
    }

    async fn step(&self, set: &StatefulSet) -> Result<SetUpdate, KubernetesError> {
        let (operator, _) = self.session.as_ref().expect("a round opens the session first");
        let scale_to = match set.annotation(SCALE_TO).map(str::parse::<usize>) {
            None => None,
            Some(Ok(target)) if target > 0 => (target < set.replicas()).then_some(target),
            Some(_) => {
                return Ok(outcome(
                    set,
                    ScalingStep::Refuse(format!("{SCALE_TO} must be a number above 0")),
                ));
            }
        };
        let pods = PodCounts { replicas: set.replicas(), joined: set.joined(), scale_to };
        if set.name == self.args.storage_set {
            self.scale_storage(operator, set, pods).await
        } else {
            self.scale_coordinators(operator, set, pods).await
        }
    }

    async fn scale_storage(
        &self,
        operator: &Operator,
        set: &StatefulSet,
        pods: PodCounts,
    ) -> Result<SetUpdate, KubernetesError> {
        let step = storage_step(&set.name, pods, &operator.show_layout().await?);
        let (stays, ordinal, joined) = match step {
            ScalingStep::Join(ordinal) => (true, ordinal, ordinal + 1),
            // If the request is withdrawn, the pod joins again.
            ScalingStep::Leave(ordinal) => {
                (false, ordinal, pods.joined.map_or(ordinal, |n| n.min(ordinal)))
            }
            step => return Ok(outcome(set, step)),
        };
        let node = format!("{}-{ordinal}", set.name);
        let request = DrainRequest { cancel: stays, dry_run: false };
        operator.call(layout_calls::drain().of(&node), &request).await?;
        Ok(SetUpdate { joined: Some(joined), ..outcome(set, step) })
    }

    async fn scale_coordinators(
        &self,
        operator: &Operator,
        set: &StatefulSet,
        pods: PodCounts,
    ) -> Result<SetUpdate, KubernetesError> {
        // The fabric cannot be asked: these pods may have been its quorum.
        if let Some(joined) = pods.joined.filter(|joined| *joined > pods.replicas) {
            return Ok(outcome(set, ScalingStep::Restore(joined)));
        }
        let overrides = self.api.get(ObjectKind::ConfigMap, &self.args.members).await?;
        let id = |(ordinal, first): (usize, u64)| {
            let replaced =
                overrides.as_ref().and_then(|map| map.data.get(&id_key(ordinal))?.as_ref());
            replaced.and_then(|id| id.parse().ok()).unwrap_or(first)
        };
        let ids: Vec<u64> = (0..pods.replicas).zip(1..).map(id).collect();
        let step = coordinator_step(pods, &ids, &operator.coordinators().await?);
        let mut joined = None;
        match step {
            ScalingStep::Join(ordinal) => {
                let pod = format!("{}-{ordinal}", set.name);
                let found = self.api.get(ObjectKind::Pod, &pod).await?.unwrap_or_default();
                let runs = found.status.phase == "Running";
                let Some(address) = self.args.peers.get(ordinal).filter(|_| runs) else {
                    return Ok(outcome(set, ScalingStep::Wait(format!("{pod} does not run yet"))));
                };
                let request = AddCoordinatorRequest { id: ids[ordinal], address: address.clone() };
                operator.call(coordinator_calls::add(), &request).await?;
                joined = pods.joined.max(Some(ordinal + 1));
            }
            ScalingStep::Leave(ordinal) => {
                let id = ids[ordinal].to_string();
                operator.call(coordinator_calls::remove().of(&id), &()).await?;
            }
            ScalingStep::Shrink(target) => {
                let mut data = TextMap::new();
                for (ordinal, id) in ids.iter().enumerate().skip(target) {
                    let id = id.saturating_add(MEMBER_ID_STEP);
                    data.insert(id_key(ordinal), Some(id.to_string()));
                    data.insert(
                        format!("OUTRIDER_MEMBER_{ordinal}_SUBDIR"),
                        Some(format!("/member-{id}")),
                    );
                }
                let (kind, name) = (ObjectKind::ConfigMap, &self.args.members);
                match overrides {
                    Some(_) => self.api.patch(kind, name, &Patch::Data { data }).await?,
                    None => self.api.create(kind, name, data).await?,
                }
            }
            _ => {}
        }
        let update = outcome(set, step);
        Ok(SetUpdate { joined: joined.or(update.joined), ..update })
    }

    async fn record(
        &mut self,
        set: &StatefulSet,
        mut update: SetUpdate,
    ) -> Result<(), KubernetesError> {
        if !set.is_ready()
            && !update.status.starts_with(REFUSED)
            && let Some(reason) = set.unschedulable(&self.api).await?
        {
            update.status = reason;
        }
        let mut annotations = TextMap::from([(STATUS.to_owned(), Some(update.status.clone()))]);
        if let Some(joined) = update.joined {
            annotations.insert(JOINED.to_owned(), Some(joined.to_string()));
        }
        let requested = set.annotation(SCALE_TO).and_then(|target| target.parse::<usize>().ok());
        if update.replicas.is_some() || requested >= Some(set.replicas()) {
            annotations.insert(SCALE_TO.to_owned(), update.scale_to.map(|n| n.to_string()));
        }
        set.update(&self.api, update.replicas, annotations).await?;
        self.log_change(&set.name, Some(update.status));
        Ok(())
    }

    /// Logs a line unless it is the last one about its subject.
    fn log_change(&mut self, subject: &str, line: Option<String>) {
        let line = line.unwrap_or_default();
        if self.logged.get(subject) != Some(&line) && !line.is_empty() {
            (self.log)(&format!("{subject}: {line}"));
        }
        self.logged.insert(subject.to_owned(), line);
    }
}

/// What to record once a step has been taken.
fn outcome(set: &StatefulSet, step: ScalingStep) -> SetUpdate {
    let status = |status: String| SetUpdate { status, ..SetUpdate::default() };
    match step {
        ScalingStep::Settled(pods) => {
            SetUpdate { joined: Some(pods), ..status(format!("{pods} pods have joined")) }
        }
        ScalingStep::Wait(reason) => status(reason),
        ScalingStep::Refuse(reason) => status(format!("{REFUSED}{reason}")),
        ScalingStep::Join(ordinal) => status(format!("adding {}-{ordinal}", set.name)),
        ScalingStep::Leave(ordinal) => status(format!("removing {}-{ordinal}", set.name)),
        ScalingStep::Restore(pods) => SetUpdate {
            replicas: Some(pods),
            scale_to: Some(set.replicas()),
            ..status(format!("the fabric still needs {pods} pods: they are started again"))
        },
        ScalingStep::Shrink(pods) => SetUpdate {
            replicas: Some(pods),
            joined: set.joined().map(|joined| joined.min(pods)),
            ..status(format!("scaled in to {pods} pods"))
        },
    }
}

fn id_key(ordinal: usize) -> String {
    format!("OUTRIDER_MEMBER_{ordinal}_ID")
}
