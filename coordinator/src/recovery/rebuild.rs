//! Creates a new data folder for a coordinator whose fabric lost all or most of its coordinators.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use openraft::{BasicNode, CommittedLeaderId, Membership, StoredMembership};
use outrider_process::causes::with_causes;
use outrider_process::identity::enrolment::SealedEnrolment;
use outrider_process::identity::{Identity, IdentityError};
use outrider_process::io::fs::{self, DirLock, FsError};
use outrider_process::runtime::clock::{Clock, SystemClock};
use outrider_process::secret::kek::{KekError, load_kek};
use outrider_process::secret::kit::RecoveryKit;
use outrider_proto::ids::FabricId;
use outrider_proto::role::Role;
use outrider_raft::{AppliedState, LogId, RaftStore, RaftStoreError, raise_to_floor};
use outrider_state::State;
use outrider_state::access::keys::KeyRotation;
use tonic::transport::Endpoint;

use super::search::DiscoveredFabric;
use crate::config::{Config, ConfigConflict};

/// Validity of an identity that is issued here. The same as for `outrider fabric issue`.
const CERTIFICATE_VALIDITY: Duration = Duration::from_secs(365 * 24 * 3600);
/// How long a coordinator may be unreachable before it counts as gone.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a coordinator was not rebuilt. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    /// The settings contradict each other.
    #[error("the configuration contradicts itself")]
    Config(#[from] ConfigConflict),
    /// The recovery kit belongs to another fabric.
    #[error(
        "the recovery kit is of fabric {kit}, the configuration of fabric {config}: take the kit of this fabric, or correct `fabric`"
    )]
    OtherFabric {
        /// The fabric of the kit.
        kit: FabricId,
        /// The fabric in the configuration.
        config: FabricId,
    },
    /// The data folder contains data that could be lost.
    #[error(
        "{path} is not empty: if this coordinator's data is intact, start it; if not, move the folder away and try again"
    )]
    NotEmpty {
        /// The data folder.
        path: PathBuf,
    },
    /// The data folder holds no state to continue from.
    #[error(
        "{path} holds no state of a coordinator; to rebuild one from the storage nodes use `outrider coordinator recover --kit FILE`"
    )]
    Empty {
        /// The data folder.
        path: PathBuf,
    },
    /// The storage nodes that answer hold no state backup, and others may.
    #[error(
        "no usable state backup is on the storage nodes {nodes}, and others do not answer: start them and try again. If they are \
         lost for good, name only the remaining ones with --storage: keys and recovery points are then recovered without groups \
         and settings"
    )]
    NoBackup {
        /// Names of the nodes that answered.
        nodes: String,
    },
    /// Coordinators of the fabric are still running.
    #[error("coordinators of this fabric still run at {addresses}: {remedy}")]
    Alive {
        /// Addresses of the coordinators that answered.
        addresses: String,
        /// What to do instead.
        remedy: &'static str,
    },
    /// The existing identity belongs to another member.
    #[error(
        "the certificate in {dir} is for {found}, the configuration for {expected}: correct `name`, `fabric` or `identity_dir`"
    )]
    OtherIdentity {
        /// Identity folder.
        dir: PathBuf,
        /// The member in the certificate.
        found: String,
        /// The member in the configuration.
        expected: String,
    },
    /// The existing key file holds another key.
    #[error(
        "{path} holds another key-encryption key than the recovery kit, or lacks its newest one: move it away, and it is written from the kit"
    )]
    OtherKey {
        /// The key file.
        path: PathBuf,
    },
    /// The storage nodes hold state backups under a key that the kit lacks.
    #[error(
        "the recovery kit is from before the fabric's last key rotation: use the newest kit. This one still reads older recovery \
         points, with `outrider export --offline`"
    )]
    OutdatedKit,
    /// The existing key file cannot be used.
    #[error("the key-encryption key cannot be loaded")]
    Kek(#[from] KekError),
    /// The identity cannot be read or used.
    #[error("this coordinator's identity cannot be used")]
    Identity(#[from] IdentityError),
    /// A file operation failed.
    #[error(transparent)]
    Fs(#[from] FsError),
    /// The database cannot be used.
    #[error("the coordinator's database cannot be used")]
    Store(#[from] RaftStoreError),
}

/// What a rebuild created.
#[derive(Debug, Default)]
pub struct RebuildReport {
    /// The identity folder, if it was created.
    pub identity: Option<PathBuf>,
    /// The key file, if it was created.
    pub kek: Option<PathBuf>,
}

/// The result of a forced new start.
#[derive(Debug)]
pub struct ForceNewReport {
    /// Number of recovery points in the state.
    pub points: usize,
    /// Description of the first unreadable part of the database. Everything after it is missing as
    /// well.
    pub damaged: Option<String>,
    /// The new paths of the former databases.
    pub former: Vec<PathBuf>,
}

/// Checks that a coordinator may be rebuilt in the configured folders. Changes nothing.
///
/// # Errors
/// [`RebuildError`], with the reason and what to do instead.
pub async fn check(
    config: &Config,
    kit: &RecoveryKit,
    identity: &Identity,
) -> Result<(), RebuildError> {
    config.validate()?;
    if kit.fabric != config.fabric {
        return Err(RebuildError::OtherFabric { kit: kit.fabric, config: config.fabric });
    }
    if !is_empty(&config.data_dir)? {
        return Err(RebuildError::NotEmpty { path: config.data_dir.clone() });
    }
    if holds_identity(&config.identity_dir) {
        own_identity(config)?;
    }
    if config.kek_file.exists() {
        let installed = load_kek(&config.kek_file)?.ids();
        if !kit.kek.ids().iter().all(|id| installed.contains(id)) {
            return Err(RebuildError::OtherKey { path: config.kek_file.clone() });
        }
    }
    let alive = alive(&config.member_addresses(), identity).await;
    if alive.is_empty() {
        return Ok(());
    }
    Err(RebuildError::Alive {
        addresses: alive.join(", "),
        remedy: "if they have the fabric's data, add this one with `outrider coordinator add`; if not, stop them first",
    })
}

/// Writes the data folder, and the identity and the key file if they are missing. Call [`check`]
/// first.
///
/// # Errors
/// [`RebuildError`].
pub fn rebuild(
    config: &Config,
    kit: &RecoveryKit,
    mut found: DiscoveredFabric,
) -> Result<RebuildReport, RebuildError> {
    let ca_pem = std::mem::take(&mut found.ca_pem);
    // The state may have missed the rotation to the kit's key, or have come from key records alone.
    if let Some(keys) = found.state.keys.as_mut().filter(|_| kit.kek.ids().len() > 1) {
        let at_ms = found.state.recovery.as_ref().map_or(0, |recovery| recovery.at_ms);
        keys.rotate(KeyRotation { key_id: kit.kek.id().to_string(), by: "recovery".into(), at_ms });
    }
    let applied = rebuilt_state(config, found)?;
    let mut made = RebuildReport::default();
    if !config.kek_file.exists() {
        if let Some(dir) = config.kek_file.parent() {
            fs::create_dir_durable(dir)?;
        }
        fs::write_private(&config.kek_file, kit.kek.to_text().expose())?;
        made.kek = Some(config.kek_file.clone());
    }
    if !holds_identity(&config.identity_dir) {
        let mut identity = kit.ca.issue(Role::Coordinator, &config.name, CERTIFICATE_VALIDITY)?;
        if !ca_pem.is_empty() {
            // Hosts compare the certificate itself when they renew their own.
            identity.ca_pem = ca_pem;
        }
        let enrolment = match &applied.state.enrolment.authority {
            Some(known) => {
                SealedEnrolment { cert_pem: known.cert_pem.clone(), key: known.key.clone() }
            }
            None => kit.ca.enrolment(&kit.kek)?,
        };
        enrolment.save(&config.identity_dir)?;
        kit.ca.renewal(&kit.kek)?.save_renewal(&config.identity_dir)?;
        identity.save(&config.identity_dir)?;
        made.identity = Some(config.identity_dir.clone());
    }
    fs::create_dir_durable(&config.data_dir)?;
    let _lock = DirLock::acquire(&config.data_dir)?;
    // `check` has verified that existing data is empty.
    RaftStore::set_aside(&config.data_dir, "empty")?;
    RaftStore::create(&config.data_dir, applied)?;
    Ok(made)
}

/// The content of the database that [`rebuild`] creates.
///
/// # Errors
/// [`RebuildError::NoBackup`].
pub fn rebuilt_state(
    config: &Config,
    mut found: DiscoveredFabric,
) -> Result<AppliedState, RebuildError> {
    if found.is_kit_outdated {
        return Err(RebuildError::OutdatedKit);
    }
    if !found.has_backup {
        if !found.all_answered {
            return Err(RebuildError::NoBackup { nodes: found.nodes.join(", ") });
        }
        super::bare::lay_out(&mut found.state, &config.storage);
    }
    Ok(alone(config, found.state, found.copy_index))
}

/// Continues from this member's folder alone, after the quorum was lost for good.
///
/// # Errors
/// [`RebuildError`].
pub async fn force_new(config: &Config) -> Result<ForceNewReport, RebuildError> {
    config.validate()?;
    let identity = own_identity(config)?;
    if !config.data_dir.exists() {
        return Err(RebuildError::Empty { path: config.data_dir.clone() });
    }
    let _lock = DirLock::acquire(&config.data_dir)?;
    let found = RaftStore::look(&config.data_dir)?;
    if found.applied.state.keys.is_none() {
        return Err(RebuildError::Empty { path: config.data_dir.clone() });
    }
    let mut others = config.member_addresses();
    others.remove(&config.id);
    let alive = alive(&others, &identity).await;
    if !others.is_empty() && alive.len() * 2 >= others.len() {
        return Err(RebuildError::Alive {
            addresses: alive.join(", "),
            remedy: "together with this one they are a quorum; start this coordinator, and they elect a leader",
        });
    }
    let voted = found.vote.map_or(0, |vote| vote.leader_id.term);
    let applied = forced_state(config, found.applied, voted, SystemClock::new().unix_millis());
    let points = applied.state.points.len();
    let former = RaftStore::set_aside(&config.data_dir, "before-force-new")?;
    RaftStore::create(&config.data_dir, applied)?;
    Ok(ForceNewReport { points, damaged: found.damage.map(|damage| with_causes(&damage)), former })
}

/// The content of the database that [`force_new`] creates, for a member that has voted in term `voted`.
pub fn forced_state(
    config: &Config,
    applied: AppliedState,
    voted: u64,
    now_ms: u64,
) -> AppliedState {
    let AppliedState { last, mut state, .. } = applied;
    let generation = (now_ms / 1000).max(state.generation + 1).max(voted + 1);
    raise_to_floor(&mut state);
    state.recover(generation, now_ms, now_ms);
    alone(config, state, last.map_or(0, |id| id.index))
}

/// The state with this coordinator as the only member. The generation is a time in seconds, while
/// terms grow only by elections. So as a term, the generation is above every term that a member has
/// seen.
fn alone(config: &Config, state: State, index: u64) -> AppliedState {
    let address = config.member_addresses().remove(&config.id).unwrap_or_default();
    let last = LogId::new(CommittedLeaderId::new(state.generation, config.id), index + 1);
    let voters = vec![BTreeSet::from([config.id])];
    let nodes = BTreeMap::from([(config.id, BasicNode::new(address))]);
    let membership = StoredMembership::new(Some(last), Membership::new(voters, nodes));
    AppliedState { last: Some(last), membership, state, leaders: vec![last] }
}

fn own_identity(config: &Config) -> Result<Identity, RebuildError> {
    let identity = Identity::load(&config.identity_dir)?;
    let peer = identity.peer();
    if config.is_of(peer) {
        return Ok(identity);
    }
    Err(RebuildError::OtherIdentity {
        dir: config.identity_dir.clone(),
        found: peer.to_uri(),
        expected: format!("coordinator {} in fabric {}", config.name, config.fabric),
    })
}

fn holds_identity(dir: &Path) -> bool {
    dir.join("cert.pem").exists() || dir.join("key.pem").exists()
}

/// Addresses where a coordinator of this fabric answers.
pub(super) async fn alive(members: &BTreeMap<u64, String>, identity: &Identity) -> Vec<String> {
    let asked = members.values().map(async |address| {
        let endpoint = Endpoint::from_shared(format!("https://{address}")).ok()?;
        let endpoint = endpoint.tls_config(identity.tonic_client_tls(Role::Coordinator)).ok()?;
        // Only a coordinator of this fabric completes this handshake.
        let connected = tokio::time::timeout(PROBE_TIMEOUT, endpoint.connect()).await;
        matches!(connected, Ok(Ok(_))).then(|| address.clone())
    });
    futures::future::join_all(asked).await.into_iter().flatten().collect()
}

/// Whether a data folder has nothing to lose: it does not exist, it is a new volume, or its
/// coordinator never found a fabric.
fn is_empty(dir: &Path) -> Result<bool, RebuildError> {
    let is_new_volume = std::fs::read_dir(dir).is_ok_and(|mut entries| {
        entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
    });
    if !dir.exists() || is_new_volume {
        return Ok(true);
    }
    match RaftStore::look(dir) {
        Ok(found) => Ok(found.damage.is_none() && has_nothing(&found.applied.state)),
        // An unreadable folder may still be needed.
        Err(_) => Ok(false),
    }
}

/// Whether a state has no data. A coordinator that found no storage node with data may have created
/// keys and a layout, but nothing was written with them.
fn has_nothing(state: &State) -> bool {
    state.is_blank() || state.points.is_empty() && state.storage.layout.pgs.is_empty()
}
