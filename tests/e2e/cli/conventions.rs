//! The spellings that all commands share do what they say.

use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dry_runs_change_nothing_and_a_vm_stands_for_its_newest_point() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 8 * MIB).await;
    fabric.write("web", MIB, 1).await;
    let operator = &fabric.operator;
    let run = |line: &str| operator.cli(&line.split(' ').collect::<Vec<_>>());
    let ok = |line: &str| {
        let outcome = run(line);
        assert_eq!(outcome.code, Some(0), "{line}: {outcome:?}");
        outcome.stdout
    };

    let create = "group create gold --vm web --every 0s --keep-last 7";
    assert!(ok(&format!("{create} --dry-run")).contains("web"));
    assert_eq!(run("group create gold --vm web --keep-last 0").code, Some(2));
    assert!(operator.groups().await.is_empty());
    ok(create);
    let policy = || run("group retention list --json").json()["groups"][0].clone();
    let (group, retention) = (ok("group show gold"), policy());
    assert!(retention.to_string().contains(r#""last":7"#), "{retention}");
    assert!(ok("group edit gold --every 4h --dry-run").contains("every 4h"));
    ok("group retention set gold --keep-last 1 --dry-run");
    ok("group edit gold --keep-last 1 --dry-run");
    assert_eq!(run("group edit gold --every 4h --keep-last 0").code, Some(2));
    assert_eq!((ok("group show gold"), policy()), (group, retention));
    assert_eq!(run("group edit gold --keep-daily 3 --json").json()["changed"], true);
    let edited = policy().to_string();
    assert!(edited.contains(r#""last":7"#) && edited.contains(r#""daily":3"#), "{edited}");

    let to = fabric.dir().join("exported").display().to_string();
    assert!(run(&format!("export --vm web --to {to}")).stderr.contains("no recovery point yet"));
    ok("backup run --vm web --wait");
    ok("backup run --vm web --wait --timeout 10m");
    let newest = operator.points("web").await.pop().expect("a point").point_id;
    assert_eq!(run(&format!("export --vm web --to {to} --json")).json()["point_id"], newest);
    ok("storage verify --vm web");
    assert!(ok("vm show web").lines().any(|line| line.split_whitespace().eq(["group", "gold"])));
    assert!(ok("host show alpha").contains("web"));
    let host = run("host show alpha --json").json();
    assert_eq!([&host["host"]["name"], &host["vms"][0]["name"]], ["alpha", "web"], "{host}");
    assert!(run("host show nowhere").stderr.contains("`outrider host list`"));

    fabric.agent("alpha").kill();
    let line = "restore --vm web --name copy --to-host alpha --wait --timeout 1s";
    let waited = fabric.operator.cli(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(waited.code, Some(4), "{waited:?}");
}
