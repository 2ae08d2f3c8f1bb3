use std::os::unix::net::UnixListener;
use std::sync::mpsc;

use super::*;

/// A server that acknowledges a request only after a signal from the test.
fn slow(socket: &Path, go: mpsc::Receiver<()>) {
    let listener = UnixListener::bind(socket).expect("listens");
    std::thread::spawn(move || {
        let (mut peer, _) = listener.accept().expect("a client");
        peer.write_all(&MAGIC.to_be_bytes()).expect("sent");
        peer.write_all(&OPTION.to_be_bytes()).expect("sent");
        peer.write_all(&1_u16.to_be_bytes()).expect("sent");
        let mut flags = [0; 4];
        peer.read_exact(&mut flags).expect("read");
        loop {
            let mut head = [0; 16];
            peer.read_exact(&mut head).expect("an option");
            let option = u32::from_be_bytes(head[8..12].try_into().expect("four"));
            let length = u32::from_be_bytes(head[12..].try_into().expect("four"));
            let mut data = vec![0; length as usize];
            peer.read_exact(&mut data).expect("read");
            let mut reply = |kind: u32, data: &[u8]| {
                let mut bytes = OPTION_REPLY.to_be_bytes().to_vec();
                bytes.extend(option.to_be_bytes());
                bytes.extend(kind.to_be_bytes());
                bytes.extend((u32::try_from(data.len()).expect("short")).to_be_bytes());
                bytes.extend(data);
                peer.write_all(&bytes).expect("sent");
            };
            if option == option::GO {
                // The export's size and flags.
                reply(3, &[0, 0, 0, 0, 0, 0, 0, 16, 0, 0, 0, 1]);
                reply(1, &[]);
                break;
            }
            reply(1, &[]);
        }
        while go.recv().is_ok() {
            let mut request = [0; 28];
            if peer.read_exact(&mut request).is_err() {
                return;
            }
            let mut answer = SIMPLE.to_be_bytes().to_vec();
            answer.extend([0; 4]);
            answer.extend(&request[8..16]);
            peer.write_all(&answer).expect("sent");
        }
    });
}

#[test]
fn a_flush_may_take_longer_than_anything_else() {
    let dir = tempfile::tempdir().expect("a folder");
    let socket = dir.path().join("s");
    let (go, may_go) = mpsc::sync_channel(1);
    slow(&socket, may_go);
    let timeout = Duration::from_millis(50);
    let mut nbd = NbdClient::connect_with(&socket, "", None, timeout).expect("connected");
    let answering = std::thread::spawn(move || {
        std::thread::sleep(10 * timeout);
        go.send(()).expect("it waits");
        go
    });
    nbd.flush().expect("flushed, late");
    // All other requests have a timeout.
    let _go = answering.join().expect("no panic");
    let late = nbd.write(0, b"x").expect_err("nobody answers");
    assert!(matches!(late.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut), "{late}");
}
