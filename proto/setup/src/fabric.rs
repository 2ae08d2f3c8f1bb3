//! A new fabric on disk: its id, its certificate authority, its key-encryption key, and identities for its members.
//!
//! ```text
//! DIR/fabric-id                 the id, as the configuration files want it
//! DIR/ca/ca.pem, ca.key         the authority; the key goes to a safe place
//! DIR/enrolment/enrol.pem, enrol.key   lets coordinators sign hosts and storage nodes that join by a token
//! DIR/enrolment/renew.pem, renew.key   lets coordinators renew themselves and operators
//! DIR/kek                       wraps all other keys; only coordinators need it
//! DIR/recovery-kit.txt          all of this on one sheet, to print and to put away
//! DIR/coordinators/NAME/...     an identity and a configuration each
//! DIR/storage/NAME/... DIR/nodes/NAME/... DIR/operators/NAME/...
//! ```

mod files;
pub(crate) mod join;
mod kit;
mod kubernetes;
pub(crate) mod member;
mod renew;
mod revoke;
mod rollback;
pub(crate) mod site;
pub(crate) mod token;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

pub(crate) use kit::address;

use clap::{Args, Subcommand, ValueEnum};
use outrider_process::fs;
use outrider_process::identity::Role;
use outrider_process::identity::ca::FabricCa;
use outrider_process::identity::enrolment::SealedEnrolment;
use outrider_process::secret::kek::KeyEncryptionKey;
use outrider_process::shell::quote;
use outrider_proto::ids::FabricId;
use serde_json::json;

use self::files::{Own, Places};
use self::member::{Member, member};
use self::rollback::{Rollback, is_vacant};
use crate::cli::connect::Connection;
use crate::cli::{Done, duration};
use crate::output;
use crate::report::Failure;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Make a new fabric: keys, identities, and a ready configuration file for each member
    Init(Init),
    /// Issue one more identity, with its configuration file
    Issue(Issue),
    /// Write the recovery kit: what rebuilds the fabric when all coordinators are lost
    Kit(Box<kit::Kit>),
    /// New certificates for all identities, with the same names and keys, also when the old ones have ended
    Renew(renew::Renew),
    /// Refuse an operator's certificates before they end
    Revoke(revoke::Revoke),
    /// List revoked certificates
    Revoked(Connection),
    /// Allow deletions again, after you looked at a recovered fabric
    ConfirmRecovery(Connection),
    /// Tokens by which hosts and storage nodes join by themselves
    #[command(subcommand)]
    Token(token::Command),
    /// Join with this machine: its own keys, signed by the coordinators
    Join(join::Join),
    /// Make a fabric whose keys are Kubernetes Secrets; the Helm chart runs this
    Kubernetes(Box<kubernetes::Kubernetes>),
}

#[derive(Debug, Args)]
pub(crate) struct Init {
    /// A folder that does not exist yet, or is empty
    #[arg(long)]
    dir: PathBuf,
    /// A coordinator, with the address that other machines reach it under; without one it is for this machine only. May be
    /// given several times
    #[arg(long = "coordinator", value_name = "NAME[=ADDRESS]", value_parser = member)]
    coordinators: Vec<Member>,
    /// A storage node, in the same way
    #[arg(long = "storage", value_name = "NAME[=ADDRESS]", value_parser = member)]
    storage: Vec<Member>,
    /// Address of a storage node, host:port, for the recovery kit; those of --storage by default
    #[arg(long = "storage-address", value_name = "ADDR", value_parser = kit::address)]
    storage_addresses: Vec<String>,
    /// A node agent, named as its host
    #[arg(long = "node", value_name = "NAME")]
    nodes: Vec<String>,
    /// The failover cluster of these hosts, or one name for all QEMU hosts between which VMs move; each host's own name by
    /// default
    #[arg(long, value_name = "NAME")]
    realm: Option<String>,
    /// An operator
    #[arg(long = "operator", value_name = "NAME")]
    operators: Vec<String>,
    /// How long the identities are valid
    #[arg(long, default_value = "365d", value_parser = duration, value_name = "TIME")]
    valid: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct Issue {
    /// The fabric's folder
    #[arg(long)]
    dir: PathBuf,
    /// What it is for
    #[arg(value_enum)]
    role: Kind,
    /// Its name; for coordinators and storage nodes with their address, as in c4=10.0.0.14
    #[arg(value_name = "NAME[=ADDRESS]", value_parser = member)]
    name: Member,
    /// How long it is valid
    #[arg(long, default_value = "365d", value_parser = duration, value_name = "TIME")]
    valid: Duration,
}

/// Folder of the enrolment authority.
const ENROLMENT: &str = "enrolment";

/// A file that is in a fabric's folder until `fabric init` has written everything else.
const UNFINISHED: &str = "unfinished";

/// Folders of identities.
const FOLDERS: [(Role, &str); 4] = [
    (Role::Coordinator, "coordinators"),
    (Role::Storage, "storage"),
    (Role::Node, "nodes"),
    (Role::Operator, "operators"),
];

/// Roles as they are typed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    Coordinator,
    Storage,
    Node,
    Operator,
}

impl From<Kind> for Role {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::Coordinator => Self::Coordinator,
            Kind::Storage => Self::Storage,
            Kind::Node => Self::Node,
            Kind::Operator => Self::Operator,
        }
    }
}

/// A fabric's folder.
#[derive(Debug)]
pub(crate) struct Fabric {
    dir: PathBuf,
    ca: FabricCa,
}

impl Fabric {
    /// Makes a fabric in a folder that is empty or not there.
    pub(crate) fn create(dir: &Path) -> Result<Self, Failure> {
        Self::check_vacant(dir)?;
        Self::generate(dir)
    }

    fn check_vacant(dir: &Path) -> Result<(), Failure> {
        if is_vacant(dir) {
            return Ok(());
        }
        Self::check_finished(dir)?;
        // An earlier release left no mark when it failed. But a complete fabric looks the same once
        // its recovery kit and identities have been moved to where they belong.
        let members = FOLDERS.iter().any(|(_, folder)| dir.join(folder).exists());
        if dir.join("kek").exists() && !dir.join(kit::FILE).exists() && !members {
            return Err(Failure::refused(format!(
                "{} holds the keys of a fabric, but no recovery kit and no members, as a failed `fabric init` leaves it; nothing was written",
                dir.display()
            ))
            .hint("Rename the folder, and run this command again. Delete the old folder only if no backup was ever made with its keys."));
        }
        Err(Failure::refused(format!("{} is not an empty folder; nothing was written", dir.display()))
            .hint("Choose a new folder: a fabric's keys are never overwritten. `outrider fabric issue` adds members."))
    }

    fn check_finished(dir: &Path) -> Result<(), Failure> {
        if !dir.join(UNFINISHED).exists() {
            return Ok(());
        }
        Err(Failure::refused(format!(
            "{} holds a part of a fabric: `fabric init` was interrupted, or is still running",
            dir.display()
        ))
        .hint("Delete the folder, and run `outrider fabric init` again."))
    }

    fn generate(dir: &Path) -> Result<Self, Failure> {
        let id = FabricId::random();
        let ca = FabricCa::create(&id.to_string())?;
        fs::create_dir_durable(dir)?;
        // The certificate authority is written last: a folder with `ca/ca.pem` is complete.
        let kek = KeyEncryptionKey::generate();
        fs::write_private(&dir.join("kek"), kek.to_text().expose())?;
        ca.enrolment(&kek)?.save(&dir.join(ENROLMENT))?;
        ca.renewal(&kek)?.save_renewal(&dir.join(ENROLMENT))?;
        fs::write_atomic(&dir.join("fabric-id"), format!("{id}\n").as_bytes())?;
        ca.save(&dir.join("ca"))?;
        Ok(Self { dir: dir.to_owned(), ca })
    }

    fn open(dir: &Path) -> Result<Self, Failure> {
        Self::check_finished(dir)?;
        Ok(Self { dir: dir.to_owned(), ca: FabricCa::load(&dir.join("ca"))? })
    }

    /// The fabric's id.
    pub(crate) fn id(&self) -> &str {
        self.ca.fabric()
    }

    /// The file of the key-encryption key.
    pub(crate) fn kek_file(&self) -> PathBuf {
        self.dir.join("kek")
    }

    /// Issues an identity and returns its folder.
    pub(crate) fn issue(
        &self,
        role: Role,
        name: &str,
        valid: Duration,
    ) -> Result<PathBuf, Failure> {
        if name.is_empty() || name.starts_with('.') || name.contains(['/', '\\', '\0']) {
            return Err(Failure::usage(format!("{name:?} cannot be the name of a member"))
                .hint("Use a name without slashes that does not begin with a dot."));
        }
        let folder = FOLDERS.iter().find(|(of, _)| *of == role).map_or("", |(_, folder)| folder);
        let path = self.dir.join(folder).join(name);
        if path.exists() {
            return Err(Failure::refused(format!(
                "{} exists; nothing was written",
                path.display()
            ))
            .hint("Remove the folder first if this identity is to be replaced."));
        }
        self.ca.issue(role, name, valid)?.save(&path)?;
        if role == Role::Coordinator {
            let authorities = self.dir.join(ENROLMENT);
            if let Some(enrolment) = SealedEnrolment::load(&authorities)? {
                enrolment.save(&path)?;
            }
            if let Some(renewal) = SealedEnrolment::load_renewal(&authorities)? {
                renewal.save_renewal(&path)?;
            }
        }
        Ok(path)
    }
}

/// An identity that was issued, with its configuration.
#[derive(Debug)]
struct Issued {
    role: Role,
    name: String,
    identity: PathBuf,
    config: Option<PathBuf>,
}

impl Issued {
    /// The command that starts a process with this identity.
    fn command(&self) -> Option<String> {
        let config = quote(self.config.as_ref()?.display());
        Some(match self.role {
            Role::Operator => format!("export OUTRIDER_CONFIG={config}"),
            role => format!("outrider {} --config {config}", role.as_str()),
        })
    }
}

/// A new fabric, its members, its recovery kit, and the storage addresses in that kit.
type NewFabric = (Fabric, Vec<Issued>, PathBuf, Vec<String>);

/// Makes a complete fabric, or leaves nothing behind.
fn init(init: Init) -> Result<NewFabric, Failure> {
    Fabric::check_vacant(&init.dir)?;
    let mut rollback = Rollback::default();
    rollback.fills(&init.dir);
    let (dir, mark) = (init.dir.clone(), init.dir.join(UNFINISHED));
    let marked = fs::create_dir_durable(&dir)
        .and_then(|()| std::fs::File::create_new(&mark).map_err(fs::FsError::io("create", &mark)));
    // Of two commands that run at once, the one without the mark must not remove the other's files.
    if marked.is_err() {
        Fabric::check_vacant(&init.dir)?;
    }
    let made = marked.map_err(Failure::from).and_then(|_| write_fabric(init)).and_then(|made| {
        std::fs::remove_file(&mark)?;
        fs::sync_dir(&dir)?;
        Ok(made)
    });
    made.inspect_err(|_| rollback.run())
}

fn write_fabric(init: Init) -> Result<NewFabric, Failure> {
    let mut places = Places::default();
    let mut members = Vec::new();
    for (role, named) in [(Role::Coordinator, &init.coordinators), (Role::Storage, &init.storage)] {
        for member in named {
            let listen = places.add(role, member);
            let id = places.newest_coordinator().map_or(0, |(id, _)| id);
            members.push((role, member.name.clone(), id, listen));
        }
    }
    for (role, names) in [(Role::Node, &init.nodes), (Role::Operator, &init.operators)] {
        members.extend(names.iter().map(|name| (role, name.clone(), 0, String::new())));
    }
    let fabric = Fabric::generate(&init.dir)?;
    let storage = match init.storage_addresses {
        none if none.is_empty() => places.storage(),
        named => named,
    };
    let kit = fabric.write_kit(storage.clone(), None)?;
    let mut issued = Vec::new();
    for (role, name, id, listen) in members {
        let identity = fabric.issue(role, &name, init.valid)?;
        let realm = init.realm.as_deref();
        let own = Own { role, name: &name, id, listen: &listen, realm, more: &[] };
        // Without a coordinator there is no address to write into a configuration file.
        let config = match places.newest_coordinator() {
            Some(_) => Some(fabric.write_config(&places, &own, &identity)?),
            None => None,
        };
        issued.push(Issued { role, name, identity, config });
    }
    Ok((fabric, issued, kit, storage))
}

fn issue(issue: &Issue) -> Result<(Fabric, Issued), Failure> {
    let fabric = Fabric::open(&issue.dir)?;
    let (role, name) = (Role::from(issue.role), issue.name.name.clone());
    let identity = fabric.issue(role, &name, issue.valid)?;
    let mut places = Places::of(&issue.dir);
    // A fabric of an older release has no configuration files to read the coordinators' addresses
    // from.
    let known = places.newest_coordinator().is_some();
    let listen = match role {
        Role::Coordinator | Role::Storage => places.add(role, &issue.name),
        Role::Node | Role::Operator => String::new(),
    };
    let id = places.newest_coordinator().map_or(0, |(id, _)| id);
    let own = Own { role, name: &name, id, listen: &listen, realm: None, more: &[] };
    let config = match known {
        true => Some(fabric.write_config(&places, &own, &identity)?),
        false => None,
    };
    Ok((fabric, Issued { role, name, identity, config }))
}

pub(crate) async fn run(command: Command, json: bool) -> Done {
    let mut kit = None;
    let (fabric, issued) = match command {
        Command::Init(options) => {
            let (fabric, issued, path, storage) = init(options)?;
            kit = Some((path, storage));
            (fabric, issued)
        }
        Command::Issue(options) => {
            let (fabric, issued) = issue(&options)?;
            (fabric, vec![issued])
        }
        Command::Kit(options) => return kit::run(*options, json).await,
        Command::Renew(options) => return renew::run(&options, json),
        Command::Revoke(options) => return revoke::revoke(options, json).await,
        Command::Revoked(connection) => return revoke::revoked(connection, json).await,
        Command::ConfirmRecovery(connection) => return confirm_recovery(&connection, json).await,
        Command::Token(command) => return token::run(command, json).await,
        Command::Join(options) => return join::run(options, json).await,
        Command::Kubernetes(options) => return Box::pin(kubernetes::run(*options, json)).await,
    };
    if json {
        let issued: Vec<_> = issued
            .iter()
            .map(|i| {
                json!({
                    "role": i.role.as_str(), "name": i.name, "identity_dir": i.identity,
                    "config": i.config, "command": i.command(),
                })
            })
            .collect();
        let mut answer = json!({ "ok": true, "fabric": fabric.id(), "issued": issued });
        if let Some((path, _)) = kit {
            answer["recovery_kit"] = json!(path);
        }
        output::json(&answer);
        return Ok(ExitCode::SUCCESS);
    }
    println!("fabric  {}", fabric.id());
    let rows = issued
        .iter()
        .map(|i| [i.role.as_str().to_owned(), i.name.clone(), i.identity.display().to_string()]);
    println!("{}", output::table(["role", "name", "identity"], rows.collect()));
    eprintln!(
        "keep {} and {} where only you can read them; without the key-encryption key no backup can be read",
        fabric.dir.join("ca").join("ca.key").display(),
        fabric.kek_file().display()
    );
    if let Some((path, storage)) = kit {
        kit::advise(&path, &storage);
    }
    let commands: Vec<_> = issued.iter().filter_map(Issued::command).collect();
    if !commands.is_empty() {
        eprintln!(
            "\nNext. To run a member on another machine, copy its identity folder there first: it holds all that the member needs.\n"
        );
        for command in commands {
            eprintln!("  {command}");
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn confirm_recovery(connection: &Connection, json: bool) -> Done {
    let confirmed = connection.open()?.confirm_recovery().await?;
    if json {
        output::json(&json!({ "ok": true, "confirmed": confirmed }));
    } else if confirmed {
        println!("confirmed: recovery points may be deleted again");
    } else {
        println!("there was no recovery to confirm");
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Exit;
    use outrider_process::identity::Identity;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn an_issued_identity_loads_and_its_keys_are_private() {
        let dir = tempfile::tempdir().expect("a folder");
        let fabric = Fabric::create(&dir.path().join("f")).expect("made");
        let path = fabric.issue(Role::Node, "호스트-1", DAY).expect("issued");
        let identity = Identity::load(&path).expect("loads");
        assert_eq!(identity.peer().name, "호스트-1");
        assert_eq!(identity.peer().fabric, fabric.id());
        outrider_process::secret::kek::load_kek(&fabric.kek_file()).expect("a key");
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt;
            for file in [fabric.kek_file(), path.join("key.pem"), dir.path().join("f/ca/ca.key")] {
                let mode = std::fs::metadata(&file).expect("is there").permissions().mode();
                assert_eq!(mode & 0o077, 0, "{}", file.display());
            }
        }
    }

    #[test]
    fn the_recovery_kit_holds_what_the_folder_holds() {
        let dir = tempfile::tempdir().expect("a folder");
        let fabric = Fabric::create(dir.path()).expect("made");
        let path = fabric.write_kit(vec!["s1:9801".to_owned()], None).expect("written");
        let kit = outrider_process::kit::RecoveryKit::load(&path).expect("reads");
        let kek = outrider_process::secret::kek::load_kek(&fabric.kek_file()).expect("a key");
        assert_eq!((kit.fabric.to_string().as_str(), kit.kek.id()), (fabric.id(), kek.id()));
        assert_eq!(kit.storage, ["s1:9801"]);
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt;
            let mode = std::fs::metadata(&path).expect("is there").permissions().mode();
            assert_eq!(mode & 0o077, 0, "only its owner reads it");
        }
    }

    #[test]
    fn a_half_made_folder_is_named_as_such_and_left_as_it_is() {
        let dir = tempfile::tempdir().expect("a folder");
        let said = |result: Result<Fabric, Failure>| result.expect_err("refused").to_string();
        Fabric::create(dir.path()).expect("keys, and no recovery kit");
        assert!(said(Fabric::create(dir.path())).contains("Rename the folder"));
        std::fs::write(dir.path().join(UNFINISHED), "").expect("written");
        assert!(said(Fabric::create(dir.path())).contains("was interrupted"));
        assert!(said(Fabric::open(dir.path())).contains("was interrupted"));
        assert!(dir.path().join("kek").exists());
    }

    #[test]
    fn nothing_is_overwritten() {
        let dir = tempfile::tempdir().expect("a folder");
        let fabric = Fabric::create(dir.path()).expect("an empty folder is fine");
        let before = std::fs::read(fabric.kek_file()).expect("a key");
        assert_eq!(Fabric::create(dir.path()).expect_err("occupied").exit(), Exit::Refused);
        assert_eq!(std::fs::read(fabric.kek_file()).expect("a key"), before);
        fabric.issue(Role::Storage, "s1", DAY).expect("issued");
        assert_eq!(
            fabric.issue(Role::Storage, "s1", DAY).expect_err("twice").exit(),
            Exit::Refused
        );
        assert_eq!(
            fabric.issue(Role::Storage, "../x", DAY).expect_err("a path").exit(),
            Exit::Usage
        );
    }
}
