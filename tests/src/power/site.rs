//! The place of a power cut: disks with file systems, and the services that use them. The services
//! run in a virtual machine before the cut, and on this machine after it.

use std::path::{Path, PathBuf};
use std::process::Command;

use outrider_prerequisites::program;
use outrider_process::identity::Identity;
use outrider_process::identity::ca::FabricCa;
use outrider_process::secret::kek::KeyEncryptionKey;
use outrider_proto::role::Role;
use outrider_proto::time::DAY;

use super::disk::{Disk, History};
use super::machine::{AttachedDisk, Machine, Port, Tools};
use crate::binary::outrider;
use crate::fabric::TestFolder;

/// Smallest size that `mkfs.xfs` accepts, in bytes; the image is sparse.
pub const DISK: u64 = 320 << 20;

/// A file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileSystem {
    /// ext4 with the defaults of `mke2fs`.
    Ext4,
    /// XFS with the defaults of `mkfs.xfs`.
    Xfs,
}

impl FileSystem {
    fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }

    /// Creates an image with an empty file system.
    fn create(self, image: &Path, size: u64) {
        std::fs::File::create(image).and_then(|f| f.set_len(size)).expect("an image");
        let tool = program(&format!("mkfs.{}", self.name())).expect("found before");
        let mut mkfs = Command::new(tool);
        match self {
            // Writes all metadata now, so that no background initialization writes to an idle disk.
            Self::Ext4 => {
                mkfs.args(["-q", "-F", "-E", "lazy_itable_init=0,lazy_journal_init=0"]);
            }
            Self::Xfs => {
                mkfs.args(["-q", "-f"]);
            }
        }
        assert!(mkfs.arg(image).status().expect("it starts").success(), "{mkfs:?}");
    }
}

/// A process of the fabric that has its own disk.
#[derive(Debug, Clone)]
pub struct Service {
    /// `coordinator` or `storage`.
    pub role: &'static str,
    /// Name of the service.
    pub name: String,
    /// File system of its disk.
    pub on: FileSystem,
    /// Size of its disk in bytes.
    pub size: u64,
    /// Its port, which is the same in the virtual machine and on this one.
    pub port: Port,
}

/// Paths and address for a service's configuration.
#[derive(Debug, Clone, Copy)]
pub struct Folders<'a> {
    /// Folder with identities and keys.
    pub site: &'a Path,
    /// The data folder.
    pub data: &'a Path,
    /// The address to listen on.
    pub listen: &'a str,
}

/// Identities, keys, and the initial state of all disks.
#[derive(Debug)]
pub struct Site {
    /// The tools of this machine.
    pub tools: Tools,
    /// The fabric's CA.
    pub ca: FabricCa,
    /// The services, each with its own disk.
    pub services: Vec<Service>,
    folder: TestFolder,
}

/// Path of the site's files inside the virtual machine.
const GUEST_PATH: &str = "/site";

impl Site {
    /// Creates the keys, identities and disks.
    #[must_use]
    pub fn new(tools: Tools, services: Vec<Service>) -> Self {
        let folder =
            tempfile::Builder::new().prefix("outrider-power-").tempdir().expect("a folder");
        let ca = FabricCa::create(&uuid::Uuid::new_v4().to_string()).expect("a fabric");
        let site = Self { tools, ca, services, folder: TestFolder::new(folder) };
        let kek = KeyEncryptionKey::generate();
        outrider_process::io::fs::write_private(&site.dir().join("kek"), kek.to_text().expose())
            .expect("the folder is writable");
        for (number, service) in site.services.iter().enumerate() {
            let role = if service.role == "storage" { Role::Storage } else { Role::Coordinator };
            let _ = site.identity(role, &service.name);
            if role == Role::Coordinator {
                let enrolment = site.ca.enrolment(&kek).expect("an enrolment CA");
                enrolment.save(&site.identity_dir(role, &service.name)).expect("saved");
            }
            service.on.create(&site.first_disk(number), service.size);
        }
        strip(outrider(), &site.dir().join("outrider"));
        site
    }

    /// The site's folder.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.folder.path()
    }

    /// The initial image of a service's disk.
    #[must_use]
    pub fn first_disk(&self, number: usize) -> PathBuf {
        self.dir().join(format!("disk{number}.first"))
    }

    fn identity_dir(&self, role: Role, name: &str) -> PathBuf {
        self.dir().join(format!("identities/{role}-{name}"))
    }

    /// An identity in this fabric, created at the first call.
    #[must_use]
    pub fn identity(&self, role: Role, name: &str) -> Identity {
        let dir = self.identity_dir(role, name);
        if !dir.exists() {
            self.ca.issue(role, name, DAY).expect("issued").save(&dir).expect("saved");
        }
        Identity::load(&dir).expect("an identity")
    }

    /// Boots a virtual machine with the services on these disks. `config` creates a service's
    /// configuration. `seed` has the initial files of a new data folder. `more` is a shell script
    /// that runs beside the services.
    ///
    /// # Panics
    /// If QEMU does not start.
    pub fn boot(
        &self,
        disks: &[Disk],
        config: impl Fn(&Service, Folders<'_>) -> String,
        seed: &[(String, Vec<u8>)],
        more: &str,
    ) -> Machine {
        let mut job = String::from("mkdir /disks\n");
        let mut configs = Vec::new();
        for (number, service) in self.services.iter().enumerate() {
            let Service { role, name, on, .. } = service;
            let disk = format!("/dev/vd{}", char::from(b'a' + u8::try_from(number).expect("few")));
            let (on, data) = (on.name(), format!("/disks/{name}/data"));
            job += &format!(
                "mkdir /disks/{name}\n\
                 mount -t {on} {disk} /disks/{name} || echo \"SITE: {name}'s disk does not mount\"\n\
                 [ -e {data} ] || {{ mkdir {data}; cp -r /seed/{name}/* {data}/ 2>/dev/null; sync; }}\n\
                 ( outrider {role} --config /{name}.toml 2>&1; echo \"SITE: {name} ended with $?\" ) &\n"
            );
            let (Port::Tcp(port) | Port::Udp(port)) = service.port;
            let listen = format!("0.0.0.0:{port}");
            let folders =
                Folders { site: GUEST_PATH.as_ref(), data: data.as_ref(), listen: &listen };
            configs.push((format!("{name}.toml"), config(service, folders)));
        }
        job += more;
        // The machine's first process must not exit.
        job += "while :; do sleep 1000; done\n";
        let initramfs = self.tools.initramfs(&job, |archive| {
            archive.program("bin/outrider", &self.dir().join("outrider"))?;
            for (name, text) in &configs {
                archive.file(name, 0o644, text.as_bytes());
            }
            for (name, content) in seed {
                archive.file(&format!("seed/{name}"), 0o600, content);
            }
            for (path, content) in self.keys() {
                archive.file(&format!("{}/{path}", &GUEST_PATH[1..]), 0o600, &content);
            }
            Ok(())
        });
        let attached: Vec<_> =
            disks.iter().map(|disk| AttachedDisk::Socket(disk.socket())).collect();
        let ports: Vec<Port> = self.services.iter().map(|service| service.port).collect();
        let initramfs = initramfs.expect("an initramfs");
        Machine::start(&self.tools, self.dir(), "machine", &initramfs, &attached, &ports)
            .expect("QEMU starts")
    }

    /// Serves the disks of a machine; each starts with the content of its image.
    #[must_use]
    pub fn serve(&self, images: &[PathBuf], history: &History) -> Vec<Disk> {
        let serve = |(number, image): (usize, &PathBuf)| {
            let socket = self.dir().join(format!("disk{number}.sock"));
            Disk::serve(number, image, &socket, history).expect("the disk is served")
        };
        images.iter().enumerate().map(serve).collect()
    }

    /// All keys and certificates, by their path in the site.
    fn keys(&self) -> Vec<(String, Vec<u8>)> {
        let mut found = vec![("kek".to_owned(), self.dir().join("kek"))];
        for identity in
            std::fs::read_dir(self.dir().join("identities")).expect("a folder").flatten()
        {
            for file in std::fs::read_dir(identity.path()).expect("a folder").flatten() {
                let path = file.path();
                let name = path.strip_prefix(self.dir()).expect("inside").display().to_string();
                found.push((name, path));
            }
        }
        found.into_iter().map(|(name, path)| (name, std::fs::read(path).expect("read"))).collect()
    }

    /// Keeps the folder for inspection, and returns its path.
    #[must_use]
    pub fn keep(self) -> PathBuf {
        self.folder.keep()
    }
}

/// Removes debug information, which would fill most of the machine's memory.
pub fn strip(program: &Path, to: &Path) {
    let stripped = Command::new("strip").arg("-o").arg(to).arg(program).status();
    if !stripped.is_ok_and(|status| status.success()) {
        std::fs::copy(program, to).expect("copied");
    }
}
