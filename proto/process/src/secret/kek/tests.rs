use outrider_proto::ids::DomainId;

use super::*;

#[test]
fn a_wrapped_key_comes_back_and_only_for_its_purpose() {
    let kek = KeyEncryptionKey::generate();
    let wrapped = kek.wrap(b"domain 7", b"the id key");
    assert_ne!(wrapped, kek.wrap(b"domain 7", b"the id key"), "nonces are random");
    let plain = kek.unwrap("the keys of domain 7", b"domain 7", &wrapped).expect("unwrapped");
    assert_eq!(plain.expose(), b"the id key");
    let error = kek.unwrap("the keys of domain 8", b"domain 8", &wrapped).expect_err("other");
    assert!(matches!(error, KekError::Damaged { .. }), "{error}");
}

#[test]
fn a_wrong_key_is_distinguished_from_damage() {
    let kek = KeyEncryptionKey::generate();
    let mut wrapped = kek.wrap(b"", b"plain");
    let other = KeyEncryptionKey::generate();
    let error = other.unwrap("the keys of domain d", b"", &wrapped).expect_err("wrong key");
    let text = error.to_string();
    assert!(text.starts_with("cannot unwrap the keys of domain d: this is not the key"), "{text}");
    assert!(text.contains("recovery kit") && text.contains(&kek.id().to_string()), "{text}");

    for cut in 0..wrapped.len() {
        kek.unwrap("it", b"", &wrapped[..cut]).expect_err("cut");
    }
    let last = wrapped.len() - 1;
    wrapped[last] ^= 1;
    assert!(matches!(kek.unwrap("it", b"", &wrapped), Err(KekError::Damaged { .. })));
}

#[test]
fn a_key_is_loaded_from_text_or_bytes_and_nothing_else() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("kek");
    let kek = KeyEncryptionKey::generate();
    let mut text = kek.to_text().expose().to_vec();
    text.push(b'\n');
    std::fs::write(&path, &text).expect("written");
    assert_eq!(load_kek(&path).expect("loaded").id(), kek.id());
    std::fs::write(&path, kek.active.key.expose()).expect("written");
    assert_eq!(load_kek(&path).expect("loaded").id(), kek.id());
    let utf16: Vec<u8> = std::str::from_utf8(&text)
        .expect("hexadecimal digits")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    std::fs::write(&path, [&[0xFF, 0xFE], &utf16[..]].concat()).expect("written");
    assert_eq!(load_kek(&path).expect("saved by PowerShell").id(), kek.id());
    std::fs::write(&path, b"hello").expect("written");
    assert!(matches!(load_kek(&path), Err(KekError::NoKey { found: 5, .. })));
    let missing = load_kek(Path::new("/nowhere/kek")).expect_err("missing");
    assert!(missing.to_string().contains("/nowhere/kek"), "{missing}");
}

#[test]
fn later_keys_unwrap_what_earlier_ones_wrapped_and_not_the_reverse() {
    let old = KeyEncryptionKey::generate();
    let new = parse(&old.with_new_key().with_new_key().to_text()).expect("three lines");
    assert_eq!((old.ids().len(), new.ids().len()), (1, 3));
    new.unwrap("it", b"", &old.wrap(b"", b"before")).expect("an earlier key");
    let after = new.wrap(b"", b"after");
    assert!(matches!(old.unwrap("it", b"", &after), Err(KekError::WrongKey { .. })));
    assert!(matches!(old.activate(Some(&new.ids()[2])), Err(KekError::Missing { .. })));

    let clone = old.clone();
    old.add_keys_of(&new).expect("the same fabric");
    clone.unwrap("it", b"", &after).expect("clones share their keys");
    assert_eq!((clone.id(), clone.ids()), (new.activate(None).expect("first").id(), new.ids()));
    old.add_keys_of(&KeyEncryptionKey::generate()).expect_err("another fabric");
}

/// Nothing stores derived keys, so another derivation would make all data since a rotation unreadable.
#[test]
fn derived_data_keys_never_change() {
    let kek = KeyEncryptionKey::of_all([1, 2].map(|n| Secret::new([n; 32]))).expect("two keys");
    let keys_of = |kek: &KeyEncryptionKey| {
        let (domain, id_key) = (DomainId::from_bytes([3; 16]), Key32([4; 32]));
        let mut keys = DomainKeys { domain, id_key, data_keys: [].into(), current: KeyEpoch(1) };
        kek.add_data_keys(&mut keys);
        let all = keys.data_keys.iter().map(|(epoch, key)| (epoch.0, hex::encode(key.0)));
        (keys.current.0, all.collect::<Vec<_>>())
    };
    let derived = vec![(
        2_594_427_386,
        "717da757b47bc164b4efc792356dd754c70ab962738f09d484a07b7a1ecffc01".to_owned(),
    )];
    assert_eq!(keys_of(&kek), (2_594_427_386, derived.clone()));
    assert_eq!(keys_of(&kek.activate(None).expect("the first key")), (1, derived));
}
