use super::*;
use outrider_proto::role::Role;
use outrider_proto::time::DAY;

fn kit() -> RecoveryKit {
    let fabric = FabricId::random();
    RecoveryKit {
        fabric,
        kek: KeyEncryptionKey::generate(),
        ca: FabricCa::create(&fabric.to_string()).expect("a CA"),
        storage: vec!["10.0.0.1:9801".to_owned(), "store-2.example.org:9801".to_owned()],
        made: today(),
    }
}

fn text(kit: &RecoveryKit) -> String {
    String::from_utf8(kit.to_text().expect("a text").expose().to_vec()).expect("UTF-8")
}

fn parse(text: &str) -> Result<RecoveryKit, KitError> {
    RecoveryKit::parse(Path::new("kit.txt"), text, SystemTime::now())
}

#[test]
fn a_kit_comes_back_from_what_a_tired_person_types() {
    let kit = kit();
    let sheet = text(&kit);
    assert!(sheet.lines().all(|line| line.len() <= 90), "it fits on paper: {sheet}");
    // Only the numbered lines, in lower case, without grouping, and with letters instead of similar
    // digits in keys.
    let typed: Vec<String> = sheet
        .lines()
        .filter(|line| line.trim_start().starts_with(|c: char| c.is_ascii_digit()))
        .map(|line| {
            let line = line.to_lowercase();
            let key = line.contains(" key ") || line.contains(" signer ");
            let (head, rest) = line.split_at(13);
            let rest = if key { rest.replace(' ', "").replace('0', "o") } else { rest.to_owned() };
            format!("{head}{rest}")
        })
        .collect();
    let back = parse(&typed.join("\n")).expect("the same kit");
    assert_eq!((back.fabric, back.kek.id()), (kit.fabric, kit.kek.id()));
    assert_eq!((&back.storage, back.made), (&kit.storage, kit.made));
    assert_eq!(back.ca.key_pkcs8(), kit.ca.key_pkcs8());
}

#[test]
fn spaces_make_no_difference_anywhere() {
    let sheet = text(&kit());
    let everywhere = sheet.chars().flat_map(|c| [c, ' ']).collect();
    for typed in [sheet.replace(' ', ""), everywhere] {
        assert_eq!(text(&parse(&typed).expect("the same kit")), sheet);
    }
}

#[test]
fn a_kit_is_read_from_a_file_that_powershell_or_an_editor_saved() {
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("kit.txt");
    let sheet = text(&kit()).replace('\n', "\r\n");
    let utf16 =
        |text: &str| -> Vec<u8> { text.encode_utf16().flat_map(u16::to_le_bytes).collect() };
    let marked = format!("\u{feff}{sheet}");
    for saved in [utf16(&sheet), utf16(&marked), marked.clone().into_bytes()] {
        std::fs::write(&file, saved).expect("written");
        assert!(RecoveryKit::load(&file).is_ok());
    }
}

#[test]
fn identities_of_the_rebuilt_ca_are_those_of_the_lost_one() {
    let kit = kit();
    let back = parse(&text(&kit)).expect("the same kit");
    let (old, new) = (tempfile::tempdir().expect("a folder"), tempfile::tempdir().expect("one"));
    kit.ca.issue(Role::Storage, "s1", DAY).expect("issued").save(old.path()).expect("saved");
    back.ca.issue(Role::Coordinator, "c1", DAY).expect("issued").save(new.path()).expect("saved");
    let identity =
        |dir: &tempfile::TempDir| crate::identity::Identity::load(dir.path()).expect("loads");
    let (old, new) = (identity(&old), identity(&new));
    let mut client = rustls::ClientConnection::new(
        new.rustls_client(&[b"x"]).expect("TLS"),
        Role::Storage.server_name().try_into().expect("a name"),
    )
    .expect("a client");
    let mut server =
        rustls::ServerConnection::new(old.rustls_server(&[b"x"]).expect("TLS")).expect("a server");
    let (mut up, mut down) = (Vec::new(), Vec::new());
    while client.is_handshaking() || server.is_handshaking() {
        client.write_tls(&mut up).expect("memory");
        server.read_tls(&mut up.as_slice()).expect("memory");
        up.clear();
        server.process_new_packets().expect("the old member believes the new one");
        server.write_tls(&mut down).expect("memory");
        client.read_tls(&mut down.as_slice()).expect("memory");
        down.clear();
        client.process_new_packets().expect("the new member believes the old one");
    }
}

#[test]
fn every_typing_error_is_found_and_its_line_named() {
    let sheet = text(&kit());
    let lines: Vec<&str> = sheet.lines().collect();
    for (at, line) in lines.iter().enumerate() {
        let Some(number) = line.split_whitespace().next().and_then(|n| n.parse::<u32>().ok())
        else {
            continue;
        };
        for (place, found) in line.char_indices().skip(4).filter(|(_, c)| c.is_alphanumeric()) {
            let wrong = if found == '7' { '8' } else { '7' };
            let mut typed = (*line).to_owned();
            typed.replace_range(place..=place, &wrong.to_string());
            let mut all = lines.clone();
            all[at] = &typed;
            match parse(&all.join("\n")) {
                Err(KitError::Typo { lines, .. }) => assert_eq!(lines, [number], "{typed}"),
                other => panic!("{typed}: {other:?}"),
            }
        }
        let mut all = lines.clone();
        all.remove(at);
        match parse(&all.join("\n")) {
            Err(KitError::Missing { lines, .. }) => assert_eq!(lines, [number]),
            other => panic!("line {number} left out: {other:?}"),
        }
    }
    let error = parse(&sheet.replacen(" made ", " mode ", 1)).expect_err("a typo").to_string();
    assert!(error.starts_with("line 2 does not add up in kit.txt"), "{error}");
}

#[test]
fn lines_of_two_kits_and_a_ca_that_ended_are_refused() {
    let (one, two) = (kit(), kit());
    let (one, two) = (text(&one), text(&two));
    let mixed: Vec<&str> = one
        .lines()
        .zip(two.lines())
        .map(|(a, b)| if a.trim_start().starts_with("4 key") { b } else { a })
        .collect();
    assert!(matches!(parse(&mixed.join("\n")), Err(KitError::Mixed { .. })));
    assert!(matches!(parse("hello"), Err(KitError::NotAKit { .. })));
    let later = SystemTime::now() + 21 * 365 * DAY;
    let late = RecoveryKit::parse(Path::new("kit.txt"), &one, later);
    assert!(matches!(late, Err(KitError::Ended { .. })), "{late:?}");
}

#[test]
fn a_number_that_no_sheet_has_is_other_text() {
    parse(&format!("{}4000000000 end of the list\n", text(&kit()))).expect("the line is skipped");
}

/// The sheet is of a test's fabric, which has never held any data of value.
#[test]
fn a_kit_that_the_first_release_printed_opens_and_issues_identities() {
    let sheet = include_str!("printed-by-0.1.0.txt");
    let printed = SystemTime::UNIX_EPOCH + 20_820 * DAY;
    let kit = RecoveryKit::parse(Path::new("kit.txt"), sheet, printed).expect("a kit");
    assert_eq!(kit.fabric.to_string(), "fabba14d-5614-4efd-9799-753d195f86e6");
    kit.ca.issue(Role::Storage, "s1", DAY).expect("issued");

    let numbered = |text: &str| {
        let lines = text.lines().filter(|line| Line::read(line).is_some());
        Vec::from_iter(lines.map(str::to_owned))
    };
    assert_eq!(numbered(&text(&kit)), numbered(sheet), "all its keys were read as written");
}
