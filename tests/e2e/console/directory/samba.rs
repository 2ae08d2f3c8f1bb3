//! A Samba domain controller for `corp.test`, with a certificate from a private CA.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use outrider_prerequisites::{have, in_network_namespace, program, unsupported};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;

pub(super) const PASSWORD: &str = "Pässword-of-2-tests";

/// Runs the calling test again in a network namespace, because LDAP has fixed ports. Returns
/// `true` there.
pub(super) fn in_namespace() -> bool {
    if !rustix::process::geteuid().is_root() {
        unsupported("root's rights, for a domain controller in a network namespace");
        return false;
    }
    have(&["samba", "samba-tool", "curl"]) && in_network_namespace()
}

pub(super) struct DomainController {
    dir: TempDir,
    server: Option<Child>,
}

impl DomainController {
    pub(super) fn provision() -> Self {
        let this = Self { dir: tempfile::tempdir().expect("a folder"), server: None };
        let key = || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.distinguished_name.push(DnType::CommonName, "Corp CA");
        let (ca, key) = (CertifiedIssuer::self_signed(ca, key()).expect("a CA"), key());
        let names = CertificateParams::new(["127.0.0.1".to_owned()]).expect("a name");
        std::fs::create_dir(this.file("etc")).expect("a folder");
        for (name, content) in [
            ("ca.pem", ca.pem()),
            ("cert.pem", names.signed_by(&key, &ca).expect("signed").pem()),
            ("key.pem", key.serialize_pem()),
            ("password", PASSWORD.to_owned()),
            ("etc/smb.conf", String::new()),
        ] {
            outrider_process::io::fs::write_private(&this.file(name), content.as_bytes())
                .expect("written");
        }
        let dir = this.dir.path().display();
        this.tool(&format!(
            "domain|provision|--realm=CORP.TEST|--domain=CORP|--host-name=dc1|--dns-backend=NONE|\
             --targetdir={dir}|--option=vfs objects=dfs_samba4 acl_xattr xattr_tdb|\
             --option=pid directory={dir}|--option=ncalrpc dir={dir}/rpc|\
             --option=log file={dir}/log|--option=tls cafile={dir}/ca.pem|\
             --option=tls certfile={dir}/cert.pem|--option=tls keyfile={dir}/key.pem"
        ));
        this
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs `samba-tool` with arguments that are separated by `|`.
    pub(super) fn tool(&self, arguments: &str) {
        run(self.command("samba-tool").args(arguments.split('|')).arg(self.configuration()));
    }

    /// Unlike `user rename`, this accepts any suffix.
    pub(super) fn set_principal_name(&self, user: &str, name: &str) {
        let editor = self.file("editor");
        let script = format!("#!/bin/sh\nsed -i '/^userPrincipalName/s/ .*/ {name}/' \"$1\"\n");
        std::fs::write(&editor, script).expect("written");
        run(Command::new("chmod").arg("+x").arg(&editor));
        self.tool(&format!("user|edit|{user}|--editor={}", editor.display()));
    }

    /// The server ends when its standard input is closed.
    pub(super) fn start(&mut self) {
        let mut samba = self.command("samba");
        samba.args(["--interactive", "--model=single", "--option=server services=ldap"]);
        samba.arg(self.configuration()).stdin(Stdio::piped());
        self.server = Some(samba.spawn().expect("Samba starts"));
    }

    pub(super) fn stop(&mut self) {
        if let Some(mut server) = self.server.take() {
            let _ = server.kill();
            let _ = server.wait();
        }
    }

    fn command(&self, name: &str) -> Command {
        let mut command = Command::new(program(name).expect("installed"));
        command.current_dir(&self.dir);
        command
    }

    fn configuration(&self) -> String {
        format!("--configfile={}", self.file("etc/smb.conf").display())
    }
}

impl Drop for DomainController {
    fn drop(&mut self) {
        self.stop();
    }
}

fn run(command: &mut Command) {
    let output = command.output().expect("it starts");
    let printed = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&printed));
}
