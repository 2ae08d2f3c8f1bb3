//! Reads a recovery kit as it is, and with the checksums of its lines corrected.
#![no_main]

use libfuzzer_sys::fuzz_target;
use outrider_fuzz::{scratch, write_seeds};
use outrider_process::identity::ca::FabricCa;
use outrider_process::secret::kek::KeyEncryptionKey;
use outrider_process::secret::kit::{KitError, RecoveryKit, today};
use outrider_proto::ids::FabricId;

fuzz_target!(init: write_seeds("kit", [seed()]), |input: &[u8]| {
    load(input).ok();
    if let Ok(kit) = load(reseal(&String::from_utf8_lossy(input)).as_bytes()) {
        kit.to_text().ok();
    }
});

fn load(bytes: &[u8]) -> Result<RecoveryKit, KitError> {
    let folder = scratch();
    let path = folder.path().join("kit");
    std::fs::write(&path, bytes).expect("written");
    RecoveryKit::load(&path)
}

fn seed() -> Vec<u8> {
    let fabric = FabricId::random();
    let (kek, ca) = (KeyEncryptionKey::generate(), FabricCa::create(&fabric.to_string()));
    let storage = vec!["192.0.2.1:9801".to_owned()];
    let kit = RecoveryKit { fabric, kek, ca: ca.expect("a CA"), storage, made: today() };
    let text = String::from_utf8(kit.to_text().expect("a text").expose().to_vec()).expect("UTF-8");
    let lines = reseal(&text);
    load(lines.as_bytes()).expect("the checksums are computed as the product does");
    lines.into_bytes()
}

/// Only the numbered lines, in the form that their checksums cover.
fn reseal(text: &str) -> String {
    let mut lines = Vec::new();
    for line in text.lines() {
        let mut words = line.rsplit_once(':').map_or(line, |(words, _)| words).split_whitespace();
        let (Some(Ok(number)), Some(word)) = (words.next().map(str::parse::<u32>), words.next())
        else {
            continue;
        };
        let value = match word {
            "end" => checksum(&lines.join("\n")),
            "key" | "signer" => words.collect(),
            _ => words.collect::<Vec<_>>().join(" ").to_lowercase(),
        };
        lines.push(format!("{number} {word} {value}"));
    }
    lines.iter().map(|line| format!("{line} : {}\n", checksum(line))).collect()
}

fn checksum(line: &str) -> String {
    let text = format!("outrider recovery kit: {line}");
    let hash = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    let bits = u32::from_be_bytes(*hash.as_ref().first_chunk().expect("32 bytes"));
    let digit =
        |shift| char::from(b"0123456789ABCDEFGHJKMNPQRSTVWXYZ"[(bits >> shift) as usize & 31]);
    [27_u32, 22, 17, 12].map(digit).iter().collect()
}
