//! Decodes a frame of the chunk protocol. What decodes must survive its encoding.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use outrider_fuzz::{golden, write_seeds};
use outrider_proto::frame::Frame;

fuzz_target!(init: write_seeds("frames", golden("frames")), |input: &[u8]| {
    let Some((len, body)) = input.split_first_chunk() else { return };
    Frame::check_len(u32::from_le_bytes(*len)).ok();
    let Ok(frame) = Frame::decode(&Bytes::copy_from_slice(body)) else { return };
    let (head, record) = frame.encode();
    let again = Frame::decode(&[&head[4..], &record].concat().into());
    assert_eq!(again.expect("an encoded frame decodes"), frame);
});
