//! The fabric that a script runs against, its variables, and the steps that change its surroundings.

use std::collections::BTreeMap;
use std::io::{Cursor, Write};
use std::path::Path;

use outrider_disk::vhdx::{CreateOptions, VhdxWriter};
use outrider_lab::{CreateVm, DiskSource, MigrationKind, VmSetup};
use outrider_proto::role::Role;
use outrider_tests::fabric::{MIB, free_address};
use outrider_tests::https::Client;
use outrider_tests::process::Process;
use outrider_tests::{Fabric, Plan};

use crate::console::http::{console, logged_in};
use crate::console::logins::code;
use crate::monitoring::notifications::{http, server};

pub(super) struct Setup {
    pub(super) fabric: Fabric,
    variables: BTreeMap<String, String>,
    anonymous: Client,
    client: Client,
}

impl Setup {
    pub(super) async fn start(plan: Plan) -> Self {
        let (webhook, _) = server(http);
        let coordinator_settings = format!(
            "[alerts]\nwebhooks = [{{ url = \"http://{webhook}/\", only = [\"storage-*\"] }}]\n\
             [leftovers]\nevery = \"1s\"\nabsent_after = \"1s\"\n[copies]\nevery = \"2s\"\n"
        );
        let mut fabric = Fabric::start(Plan { coordinator_settings, ..plan }).await;
        guest_disk(&fabric.dir().join("guest.vhdx"));
        fabric.recovery_kit().await;
        let lab = fabric.lab_process.ready().await.addresses["lab"];
        let settings = format!("[lab]\naddress = \"{lab}\"\n");
        std::fs::write(fabric.dir().join("lab-settings.toml"), settings).expect("written");
        std::fs::write(fabric.dir().join("names.txt"), "tool.exe\n").expect("written");
        std::fs::write(fabric.dir().join("found.txt"), "hosts\n").expect("written");
        let identity = fabric.identity(Role::Operator, "op");
        let anonymous = Client::new(console(&mut fabric, 0).await, &identity);
        let client = anonymous.with("content-type: application/json");
        let variables = [
            ("dir", fabric.dir().display().to_string()),
            ("in-an-hour", (jiff::Timestamp::now().as_millisecond() + 3_600_000).to_string()),
            ("unused", free_address().to_string()),
            ("last-coordinator", fabric.addresses.last().expect("one").clone()),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value)).into();
        Self { fabric, variables, anonymous, client }
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    pub(super) fn set(&mut self, name: &str, value: String) {
        self.variables.insert(name.to_owned(), value);
    }

    /// Replaces each `{name}` with the variable's value.
    pub(super) fn expand(&self, word: &str) -> String {
        let replace = |word: String, (name, value): (&String, &String)| {
            word.replace(&format!("{{{name}}}"), value)
        };
        self.variables.iter().fold(word.to_owned(), replace)
    }

    pub(super) fn process(&mut self, role: &str, place: usize) -> &mut Process {
        match role {
            "coordinator" => &mut self.fabric.coordinators[place],
            "storage" => &mut self.fabric.storage[place],
            "node" => &mut self.fabric.agents[place],
            _ => panic!("{role} is not a role"),
        }
    }

    pub(super) async fn act(&mut self, words: &[&str]) {
        let place = |number: &str| number.parse::<usize>().expect("a number") - 1;
        match *words {
            ["set", name, value] => self.set(name, value.to_owned()),
            ["code", secret, later] => {
                self.set("code", code(secret, later.parse().expect("a number")));
            }
            ["login", name, password] => self.client = logged_in(&self.anonymous, name, password),
            ["create-vm", name, host] => {
                let disks = vec![DiskSource::CopyOf(self.fabric.dir().join("guest.vhdx"))];
                let vm = CreateVm::new(name, host, "Volume1", disks);
                self.fabric.lab.create_vm(vm).await.expect("created");
            }
            ["add-disk-and-tpm", vm] => {
                let disk = DiskSource::Empty { size: 2 * MIB, block_size: 1 << 20 };
                self.fabric.lab.add_disk(vm, disk).await.expect("added");
                let tpm = VmSetup { tpm: true, ..VmSetup::default() };
                self.fabric.lab.set_up_vm(vm, tpm).await.expect("set up");
            }
            ["add-pass-through-disk", vm] => {
                self.fabric.lab.add_disk(vm, DiskSource::PassThrough).await.expect("added");
            }
            ["migrate-vm", vm, host] => {
                self.fabric.lab.migrate(vm, host, MigrationKind::Live).await.expect("migrated");
            }
            ["stop-vm", vm] => self.fabric.lab.stop_vm(vm).await.expect("stopped"),
            ["delete-vm", vm] => self.fabric.lab.delete_vm(vm).await.expect("deleted"),
            ["listen-for-streams", host] => {
                let (config, socket) = (
                    self.fabric.dir().join(format!("node-{host}.toml")),
                    self.fabric.dir().join(format!("{host}.sock")),
                );
                let config = format!(
                    "socket = {socket:?}\n{}",
                    std::fs::read_to_string(config).expect("read")
                );
                self.fabric.agent(host).restart_with(&config);
                self.fabric.agent(host).ready().await;
            }
            ["add-storage"] => drop(self.fabric.add_storage().await),
            ["stop", role, number] => drop(self.process(role, place(number)).stop().await),
            ["start", role, number] => {
                let process = self.process(role, place(number));
                process.restart();
                process.ready().await;
            }
            ["make-folder", path] => {
                std::fs::create_dir(self.fabric.dir().join(path)).expect("created");
            }
            ["write-file", path, content] => {
                std::fs::write(self.fabric.dir().join(path), content).expect("written");
            }
            ["remove-folder", path] => {
                std::fs::remove_dir_all(self.fabric.dir().join(path)).expect("removed");
            }
            ["first-file", name, folder, suffix] => {
                let entries = std::fs::read_dir(self.fabric.dir().join(folder)).expect("a folder");
                let paths = entries.map(|entry| entry.expect("an entry").path());
                let paths = paths.map(|path| path.display().to_string());
                self.set(name, paths.filter(|path| path.ends_with(suffix)).min().expect("a file"));
            }
            _ => panic!("{words:?} is not a step"),
        }
    }
}

/// Writes a VHDX with an MBR and a FAT volume that holds `/etc/hosts`.
fn guest_disk(path: &Path) {
    const VOLUME: u64 = 2 * MIB;
    let mut volume = Cursor::new(vec![0; VOLUME as usize]);
    fatfs::format_volume(&mut volume, fatfs::FormatVolumeOptions::new()).expect("formatted");
    volume.set_position(0);
    let files = fatfs::FileSystem::new(&mut volume, fatfs::FsOptions::new()).expect("a volume");
    let file = files.root_dir().create_dir("etc").and_then(|etc| etc.create_file("hosts"));
    file.and_then(|mut file| file.write_all(b"127.0.0.1 localhost\n")).expect("written");
    files.unmount().expect("unmounted");

    let sectors = |bytes: u64| u32::try_from(bytes / 512).expect("a small disk").to_le_bytes();
    let mut mbr = [0; 512];
    mbr[450] = 1;
    mbr[454..462].copy_from_slice(&[sectors(MIB), sectors(VOLUME)].concat());
    mbr[510..].copy_from_slice(&[0x55, 0xaa]);
    let mut disk = VhdxWriter::create(path, &CreateOptions::dynamic(4 * MIB)).expect("a new disk");
    disk.write_at(0, &mbr).expect("written");
    disk.write_at(MIB, volume.get_ref()).expect("written");
    disk.close().expect("closed");
}
