//! Sends the input to an iSCSI target on the loopback interface: after a login if its first byte is
//! odd, otherwise instead of one.
#![no_main]

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use libfuzzer_sys::fuzz_target;
use outrider_disk::DiskError;
use outrider_export::iscsi::{self, CHAP_USER, IscsiTarget, LogicalUnit};
use outrider_fuzz::{RUNTIME, converse, write_seeds};
use outrider_proto::ids::DiskId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const SECRET: &str = "0123456789abcdef";
const DISK_BYTES: u64 = 1 << 20;

/// Refuses nothing, so the target has to.
struct Unit;

impl LogicalUnit for Unit {
    fn size(&self) -> u64 {
        DISK_BYTES
    }

    fn sectors(&self) -> (u32, u32) {
        (512, 4096)
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.write(offset, buf)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        assert!(offset + bytes.len() as u64 <= DISK_BYTES, "an access outside of the disk");
        Ok(())
    }
}

static ADDRESS: LazyLock<SocketAddr> = LazyLock::new(|| {
    RUNTIME.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let (id, secret, units) = (id().0, SECRET.into(), vec![Arc::new(Unit) as _]);
        let target = IscsiTarget { id, secret, units, first_lun: 0, exclusive: false };
        std::mem::forget(iscsi::serve(listener, target));
        address
    })
});

fuzz_target!(init: write_seeds("iscsi", seeds()), |input: &[u8]| {
    let (Some((first, requests)), address) = (input.split_first(), *ADDRESS) else { return };
    RUNTIME.block_on(async {
        let mut stream = TcpStream::connect(address).await.expect("it listens");
        stream.set_nodelay(true).expect("a socket");
        if first & 1 == 1 {
            log_in(&mut stream).await;
        }
        converse(stream, requests).await;
    });
});

fn id() -> DiskId {
    DiskId::from_bytes([1; 16])
}

fn hello() -> String {
    format!("InitiatorName=iqn.test\0TargetName={}\0AuthMethod=CHAP\0", iscsi::name(id().0))
}

async fn log_in(stream: &mut TcpStream) {
    let mut exchange = async |flags, text: &str| {
        stream.write_all(&pdu(0x43, flags, 0, &[], text.as_bytes())).await.expect("sent");
        let mut header = [0; 48];
        stream.read_exact(&mut header).await.expect("answered");
        assert_eq!(header[36], 0, "the login succeeds");
        let mut data = vec![0; usize::from(header[7]).next_multiple_of(4)];
        stream.read_exact(&mut data).await.expect("answered");
        String::from_utf8(data).expect("text")
    };
    exchange(0, &hello()).await;
    let answer = exchange(0, "CHAP_A=5\0").await;
    let value = |key| answer.split('\0').find_map(|pair| pair.strip_prefix(key)).expect("CHAP");
    let number = value("CHAP_I=").parse().expect("a byte");
    let challenge = hex::decode(value("CHAP_C=0x")).expect("hexadecimal");
    let digest = md5::compute([&[number], SECRET.as_bytes(), &challenge].concat());
    exchange(0x83, &format!("CHAP_N={CHAP_USER}\0CHAP_R=0x{digest:x}\0")).await;
}

fn pdu(code: u8, flags: u8, transfer: u32, command: &[u8], data: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; 48];
    (bytes[0], bytes[1]) = (code, flags);
    bytes[4..8].copy_from_slice(&(data.len() as u32).to_be_bytes());
    bytes[20..24].copy_from_slice(&transfer.to_be_bytes());
    bytes[32..32 + command.len()].copy_from_slice(command);
    bytes.extend(data);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn seeds() -> Vec<Vec<u8>> {
    let login = |flags, text: &str| pdu(0x43, flags, 0, &[], text.as_bytes());
    let offers = "MaxBurstLength=512\0MaxRecvDataSegmentLength=0x200\0HeaderDigest=None\0";
    let targets = pdu(0x44, 0x80, 0, &[], b"SendTargets=All\0");
    let chap =
        [hello().as_str(), "CHAP_A=5\0", "CHAP_N=outrider\0CHAP_R=0bAAAA\0"].map(|t| login(0, t));
    let discovery = [login(0x81, "SessionType=Discovery\0AuthMethod=None\0"), login(0x87, offers)];
    let write = pdu(0x01, 0xa0, 512, &[0x2a, 0, 0, 0, 0, 0, 0, 0, 1], &[]);
    let mut seeds = vec![
        [vec![0], chap.concat()].concat(),
        [vec![0], discovery.concat(), targets].concat(),
        [vec![1], write.clone(), pdu(0x05, 0x80, 0, &[], &[7; 512])].concat(),
        [vec![1], write, pdu(0x42, 0x81, 0, &[], &[]), pdu(0x46, 0x80, 0, &[], &[])].concat(),
    ];
    let command =
        |code| [vec![1], pdu(0x41, 0xc0, 512, &[code, 0, 0, 0, 64, 0, 0, 0, 1], &[])].concat();
    seeds.extend((0..=u8::MAX).map(command));
    seeds
}
