//! The target against the initiator and the conformance tests of libiscsi, and against QEMU.

use parking_lot::Mutex;
use tokio::process::Command;

use super::*;

const SECRET: &str = "0123456789abcdef";

struct Memory(Mutex<Vec<u8>>);

impl LogicalUnit for Memory {
    fn size(&self) -> u64 {
        self.0.lock().len() as u64
    }

    fn sectors(&self) -> (u32, u32) {
        (512, 4096)
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        buf.copy_from_slice(&self.0.lock()[offset as usize..][..buf.len()]);
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.0.lock()[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    }
}

struct Served {
    id: uuid::Uuid,
    address: SocketAddr,
    disks: [Arc<Memory>; 2],
    server: IscsiServer,
}

impl Served {
    /// `None` if the test is skipped.
    async fn new() -> Option<Self> {
        Self::with(true).await
    }

    async fn with(exclusive: bool) -> Option<Self> {
        if !outrider_prerequisites::have(&["iscsi-ls", "iscsi-test-cu"]) {
            return None;
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let (id, address) = (uuid::Uuid::new_v4(), listener.local_addr().expect("an address"));
        let disks = [8, 12].map(|mib| Arc::new(Memory(Mutex::new(vec![0; mib << 20]))));
        let units = disks.iter().map(|disk| disk.clone() as _).collect();
        let server = serve(
            listener,
            IscsiTarget { id, secret: SECRET.into(), units, first_lun: 0, exclusive },
        );
        Some(Self { id, address, disks, server })
    }

    fn url(&self, login: &str, lun: usize) -> String {
        format!("iscsi://{login}{}/{}/{lun}", self.address, name(self.id))
    }

    fn disk(&self, lun: usize) -> String {
        self.url(&format!("{CHAP_USER}%{SECRET}@"), lun)
    }
}

async fn run(program: &str, args: &[&str]) -> Result<String, String> {
    let out = Command::new(program).args(args).kill_on_drop(true).output().await.expect("it runs");
    let text = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
    if out.status.success() { Ok(text) } else { Err(text) }
}

#[tokio::test]
async fn anyone_finds_the_target_and_only_the_secret_opens_it() {
    let Some(served) = Served::new().await else { return };
    let found = run("iscsi-ls", &[&format!("iscsi://{}", served.address)]).await.expect("listed");
    assert!(found.contains(&format!("{} Portal:{},1", name(served.id), served.address)), "{found}");
    for login in
        [String::new(), format!("{CHAP_USER}%fedcba9876543210@"), format!("other%{SECRET}@")]
    {
        let refused = run("iscsi-inq", &[&served.url(&login, 0)]).await.expect_err("refused");
        assert!(refused.contains("Authentication failure"), "{refused}");
    }
    let unit = run("iscsi-inq", &["-e", "1", "-c", "128", &served.disk(1)]).await.expect("asked");
    assert!(unit.contains(&serial(served.id, 1)), "{unit}");
    run("iscsi-readcapacity16", &[&served.disk(2)]).await.expect_err("there are two disks");
}

#[tokio::test]
async fn qemu_writes_and_reads_a_disk_with_many_commands_at_once() {
    if !outrider_prerequisites::have_qemu_iscsi() {
        return;
    }
    let Some(served) = Served::new().await else { return };
    let file = tempfile::NamedTempFile::new().expect("a file");
    let mut bytes = vec![0; 12 << 20];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    std::fs::write(&file, &bytes).expect("written");
    let (file, disk) = (file.path().to_str().expect("Unicode"), served.disk(1));
    let convert = ["convert", "-n", "-W", "-m", "16", "-f", "raw", "-O", "raw", file, &disk];
    run("qemu-img", &convert).await.expect("written");
    assert!(*served.disks[1].0.lock() == bytes);
    assert!(served.disks[0].0.lock().iter().all(|byte| *byte == 0));
    run("qemu-img", &["compare", "-f", "raw", "-F", "raw", file, &disk]).await.expect("the same");
}

#[tokio::test]
async fn the_conformance_tests_of_libiscsi_pass() {
    let Some(served) = Served::new().await else { return };
    let suites = "Inquiry Mandatory ModeSense6 Read6 Read10 Read12 Read16 ReadCapacity10 ReadCapacity16 \
                  TestUnitReady Write10 Write12 Write16";
    let mut all: Vec<String> = suites.split(' ').map(|suite| format!("SCSI.{suite}")).collect();
    all.extend(["iSCSI.iSCSIResiduals.Read*", "iSCSI.iSCSITMF"].map(String::from));
    let mut failed = Vec::new();
    for suite in all {
        let args = ["--dataloss", "--fail", "--test", &suite, &served.disk(0)];
        failed.extend(run("iscsi-test-cu", &args).await.err());
    }
    assert!(failed.is_empty(), "{}", failed.concat());
}

/// Logs in with this ISID, and returns the connection.
async fn session(served: &Served, isid: u8) -> TcpStream {
    async fn exchange(stream: &mut TcpStream, isid: u8, flags: u8, text: String) -> Pdu {
        let mut header = [0; 48];
        (header[0], header[1], header[13]) = (0x43, flags, isid);
        Pdu { header, data: text.into_bytes() }.write(stream).await.expect("sent");
        Pdu::read(stream).await.expect("answered")
    }
    let mut stream = TcpStream::connect(served.address).await.expect("it listens");
    let hello =
        format!("InitiatorName=iqn.test\0TargetName={}\0AuthMethod=CHAP\0", name(served.id));
    exchange(&mut stream, isid, 0, hello).await;
    let challenge = exchange(&mut stream, isid, 0, "CHAP_A=5\0".into()).await;
    let chap: HashMap<_, _> = challenge.pairs().collect();
    let (id, bytes) = (chap["CHAP_I"].parse().expect("a byte"), hex::decode(&chap["CHAP_C"][2..]));
    let digest = md5::compute([&[id], SECRET.as_bytes(), &bytes.expect("hexadecimal")].concat());
    exchange(&mut stream, isid, 0x83, format!("CHAP_N={CHAP_USER}\0CHAP_R=0x{digest:x}\0")).await;
    assert!(answers_ping(&mut stream).await, "logged in");
    stream
}

async fn answers_ping(stream: &mut TcpStream) -> bool {
    let mut header = [0; 48];
    (header[0], header[1]) = (0x40, 0x80);
    Pdu { header, data: Vec::new() }.write(stream).await.is_ok() && Pdu::read(stream).await.is_ok()
}

#[tokio::test]
async fn a_login_ends_the_session_that_it_reinstates_and_on_an_exclusive_target_any() {
    for exclusive in [false, true] {
        let Some(served) = Served::with(exclusive).await else { return };
        let (mut first, mut other) = (session(&served, 1).await, session(&served, 2).await);
        assert_eq!(answers_ping(&mut first).await, !exclusive);
        let again = session(&served, 1).await;
        assert!(!answers_ping(&mut first).await);
        assert_eq!(answers_ping(&mut other).await, !exclusive);
        assert!(futures::FutureExt::now_or_never(served.server.idle()).is_none());
        drop((again, other));
        served.server.idle().await;
    }
}
