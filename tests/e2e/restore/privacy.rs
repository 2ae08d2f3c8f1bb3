//! What is restored from a guest is private to the operator.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use outrider_api::BackupKind;
use outrider_lab::VmShape;
use outrider_tests::command::cli;
use outrider_tests::operator::Outcome;
use outrider_tests::{Fabric, Plan};

use crate::backup::page_files::{as_vhdx, have_tools, make};

/// A Linux guest in which only the owner can read `/etc/shadow` and what is in `/root`.
async fn backed_up_guest() -> Fabric {
    let dir = tempfile::tempdir().expect("a folder");
    let root = dir.path().join("root");
    let image = dir.path().join("image");

    for folder in ["etc", "root/notes", "tmp"] {
        fs::create_dir_all(root.join(folder)).expect("made");
    }
    for file in ["etc/hosts", "etc/shadow", "root/notes/passwords"] {
        fs::write(root.join(file), "secret").expect("written");
    }
    for (path, mode) in [
        ("etc", 0o755),
        ("etc/hosts", 0o644),
        ("etc/shadow", 0o600),
        ("root", 0o700),
        ("root/notes", 0o755),
        ("root/notes/passwords", 0o644),
        ("tmp", 0o777),
    ] {
        set_mode(&root.join(path), mode);
    }

    let mut format = Command::new(outrider_prerequisites::program("mke2fs").expect("installed"));
    format.args(["-q", "-t", "ext4", "-d"]).args([&root, &image]).arg("8M");
    assert!(format.output().expect("it runs").status.success());

    let fabric = Fabric::start(Plan::default()).await;
    make(&fabric, "web", as_vhdx(dir.path(), &fs::read(image).expect("read"))).await;
    fabric.operator.backed_up("web", BackupKind::Full).await;
    fabric
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, PermissionsExt::from_mode(mode)).expect("set");
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap_or_else(|error| panic!("{path:?}: {error}")).mode() & 0o777
}

/// A folder that all users can enter.
fn open_folder(fabric: &Fabric, name: &str) -> PathBuf {
    let folder = fabric.dir().join(name);
    fs::create_dir(&folder).expect("made");
    set_mode(&folder, 0o755);
    folder
}

/// Runs a command for the VM, with `to` as its last argument.
fn run(fabric: &Fabric, command: &str, to: &Path) -> Outcome {
    let words = command.split(' ').chain([to.to_str().expect("text"), "--vm", "web"]);
    cli(fabric, &Vec::from_iter(words))
}

fn succeed(fabric: &Fabric, command: &str, to: &Path) {
    let outcome = run(fabric, command, to);
    assert_eq!(outcome.code, Some(0), "{command}: {outcome:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn other_users_can_open_nothing_that_is_restored_into_a_new_or_an_open_folder() {
    if !have_tools() {
        return;
    }
    let fabric = backed_up_guest().await;

    for (number, (command, name)) in [
        ("export --to", ""),
        ("export --format raw --to", ""),
        ("export --to", "new"),
        ("files get /root/notes/passwords --to", ""),
        ("files restore /root/notes --to", ""),
        ("files restore /root/notes --owners --to", ""),
        ("files restore / --to", ""),
        ("files restore /etc --to", "new"),
        ("files restore /etc --zip", "etc.zip"),
        ("files restore /etc --tar", "etc.tar"),
        ("point copy --to", ""),
    ]
    .into_iter()
    .enumerate()
    {
        let folder = open_folder(&fabric, &format!("open-{number}"));
        succeed(&fabric, command, &folder.join(name));

        let entries = Vec::from_iter(folder.read_dir().expect("listed").flatten());
        assert!(!entries.is_empty(), "{command}");
        for entry in entries {
            assert_eq!(mode(&entry.path()) & 0o077, 0, "{command}: {entry:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn files_keep_their_modes_behind_a_private_folder_and_a_damaged_one_is_not_taken_as_restored()
{
    if !have_tools() {
        return;
    }
    let fabric = backed_up_guest().await;
    let new = fabric.dir().join("new");
    let hosts = new.join("etc/hosts");

    succeed(&fabric, "files restore /etc --to", &new);
    succeed(&fabric, "files restore /etc --to", &new);
    assert_eq!([mode(&new), mode(&new.join("etc")), mode(&hosts)], [0o700, 0o755, 0o644]);

    let modified = hosts.metadata().and_then(|file| file.modified()).expect("a time");
    let file = File::options().write(true).open(&hosts).expect("opened");
    file.write_all_at(b"X", 0).and_then(|()| file.set_modified(modified)).expect("damaged");
    let kept = run(&fabric, "files restore /etc --to", &new);
    assert!(kept.code == Some(1) && kept.stderr.contains("has other content"), "{kept:?}");

    // Whoever could read the file that is replaced can read the restored one.
    set_mode(&new, 0o755);
    succeed(&fabric, "files restore /etc --overwrite --to", &new);
    assert_eq!(fs::read(&hosts).expect("read"), b"secret");
    assert_eq!(mode(&new.join("etc")), 0o755);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hypervisor_copies_private_files_only_into_a_private_folder_or_with_consent() {
    if !have_tools() {
        return;
    }
    let fabric = backed_up_guest().await;
    let with_file_service = VmShape { guest_service: Some((2, [2, 2])), ..VmShape::default() };
    fabric.lab.shape_vm("web", with_file_service).await.expect("shaped");
    let guest = fabric.dir().join("Volume1/guests").join(fabric.seen("web").await.id.to_string());

    for path in ["/etc", "/root/notes/passwords"] {
        let refused =
            run(&fabric, &format!("files restore {path} --into-vm --to"), "/tmp".as_ref());
        let said = format!("{}{}", refused.stdout, refused.stderr);
        assert!(refused.code != Some(0) && said.contains("--no-acls accepts this"), "{refused:?}");
        assert!(!guest.exists(), "nothing was copied");
    }

    succeed(&fabric, "files restore /etc/hosts --into-vm --to", "/tmp".as_ref());
    succeed(&fabric, "files restore /etc --into-vm --to", "/root/notes".as_ref());
    succeed(&fabric, "files restore /etc --into-vm --no-acls --to", "/tmp".as_ref());
}
