//! The Windows agent under Wine, with `vssapi.c` in place of VSS. The tools of NTFS-3G judge its points.

use std::process::Command;

use outrider_api::BackupKind;
use outrider_proto::role::Role;
use outrider_tests::Plan;
use outrider_tests::binary::Program;
use outrider_tests::fabric::MIB;
use outrider_tests::process::Process;

use super::{NAME, assert_fails, config, ended, export, fabric, held_backup, output, release};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the Windows build; .ci/windows runs it"]
async fn a_shadow_copy_gives_an_exact_point_or_a_clear_failure_and_is_released() {
    let (fabric, identity) = fabric(Plan { lease_ms: [8000, 1000, 5000], ..Plan::default() }).await;
    let dir = fabric.dir();
    let sh = |script: &str| {
        let mut shell = Command::new("sh");
        shell
            .current_dir(dir)
            .env("SOURCE", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/machine/vssapi.c"));
        output(shell, script)
    };
    sh(r#"cp "$OUTRIDER_WINDOWS_EXE" outrider.exe
        x86_64-w64-mingw32-gcc -shared -Werror=incompatible-pointer-types -DFOLDER="\"Z:$PWD\"" "$SOURCE" -o vssapi.dll -loleaut32
        head -c 64M /dev/urandom >image; mkntfs -FQq image
        head -c 12M /dev/urandom >data; ntfscp image data data
        seq 200000 >lines; ntfscp image lines outrider-qualify.txt
        ntfscat image '$Bitmap' >bitmap"#);
    let runner = std::env::var_os("OUTRIDER_WINDOWS_RUNNER").expect("a runner");
    let program = Program::at(dir.join("outrider.exe")).behind(vec![runner]);
    let settings = |machine| config(&fabric, &identity, &dir.join("scratch"), machine);
    let calls = || sh("cat calls; rm calls");

    let qualify = |machine| {
        std::fs::write(dir.join("qualify.toml"), settings(machine)).expect("written");
        let run = program
            .command()
            .args(["node", "qualify", "--config"])
            .arg(dir.join("qualify.toml"))
            .output()
            .expect("it runs");
        (run.status.success(), format!("{run:?}"))
    };
    let (holds, report) = qualify("volumes = ['c:/']\nvss_writers = false");
    assert!(holds && report.contains("C: is exact"), "{report}");
    assert_eq!(calls(), "initialize no-writers copy set add snapshot release");
    sh("seq 2 200001 >lines; ntfscp image lines outrider-qualify.txt");
    for (machine, why) in
        [("volumes = ['c:/']", "has other data"), ("volumes = ['c:/', 'q:/']", "is mounted there")]
    {
        let (holds, report) = qualify(machine);
        assert!(!holds && report.contains(why), "{report}");
    }
    calls();

    let mut agent = Process::start_with(
        program.clone(),
        "node",
        "server",
        dir,
        &settings(r"volumes = ['C:\']"),
    );
    agent.ready().await;
    fabric.operator.placed_on(NAME, NAME).await;
    let job = held_backup(&fabric).await;
    sh("cp image whole; : >image");
    release(&fabric);
    assert_fails(&fabric, &job, "has overflowed").await;
    assert!(calls().ends_with("release"));
    sh("cp whole image");
    sh("touch full");
    let backup = async || fabric.operator.backup(NAME, BackupKind::Incremental).await;
    assert_fails(&fabric, &backup().await, "resize shadowstorage").await;
    assert!(calls().ends_with("abort release"));
    sh("rm full");

    // Windows reports the true bitmap, then that all is free, then that all is used.
    for (bitmap, most_mib) in
        [("true", 24), ("head -c 2048 /dev/zero >bitmap", 24), ("yes | head -c 2048 >bitmap", 64)]
    {
        sh(bitmap);
        let job =
            ended(&fabric, &fabric.operator.backup(NAME, BackupKind::Incremental).await).await;
        assert!(
            job.data_safe && job.stats.is_some_and(|it| it.read_bytes <= most_mib * MIB),
            "{job:?}"
        );
        assert_eq!(
            calls(),
            "initialize writers copy-components metadata select set add prepare status snapshot \
             status confirm complete status release"
        );
        let restored = export(&fabric, "C:");
        assert_eq!(
            sh(&format!(
                "ntfscat {restored:?} data | cmp - data; ntfscmp -P image {restored:?} | tail -n +2"
            )),
            ""
        );
    }
    sh(&format!("cmp image {:?}", export(&fabric, "C:")));
    let points = fabric.operator.points(NAME).await;
    assert_eq!(
        Vec::from_iter(points.iter().map(|point| point.consistency.as_str())),
        ["application"; 3]
    );
    for (fault, why) in [("veto", "SqlServerWriter"), ("silent", "no VSS writer")] {
        sh(&format!("touch {fault}"));
        let job = ended(&fabric, &backup().await).await;
        assert!(job.data_safe && job.warnings.concat().contains(why), "{job:?}");
        let point = fabric.operator.point(NAME, &job.point_id).await;
        assert_eq!(point.consistency, "file system");
        assert!(
            calls().ends_with("abort release initialize no-writers copy set add snapshot release")
        );
        sh(&format!("rm {fault}"));
    }
    for (device, why) in [(r"\\.\C:", "mounted or in use"), (r"C:\file", "not a block device")] {
        let identity = fabric.identity(Role::Operator, "op");
        let refusal = sh(&format!(
            r#"! "$OUTRIDER_WINDOWS_RUNNER" "$OUTRIDER_WINDOWS_EXE" disk write --point {} --disk 1 --to '{device}' --dry-run --identity {identity:?} --coordinators {} >said 2>&1; cat said"#,
            points[0].point_id,
            fabric.addresses.join(",")
        ));
        assert!(refusal.contains(why), "{refusal}");
    }
    assert!(!agent.logged().contains("cannot list the machine's disks"), "{}", agent.logged());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the Windows build; .ci/windows runs it"]
async fn a_stream_goes_both_ways_through_the_named_pipe() {
    let (fabric, identity) = fabric(Plan { lease_ms: [8000, 1000, 5000], ..Plan::default() }).await;
    let (dir, pipe) = (fabric.dir(), format!(r"\\.\pipe\outrider-{}", fabric.ca.fabric()));
    let settings = config(&fabric, &identity, &dir.join("scratch"), "volumes = []\n[streams.dump]");
    let program = Program::windows().expect("OUTRIDER_WINDOWS_EXE names it");
    let mut agent = Process::start_with(
        program,
        "node",
        "server",
        dir,
        &format!("socket = '{pipe}'\n{settings}"),
    );
    agent.ready().await;
    fabric.operator.placed_on("dump", NAME).await;
    let mut shell = Command::new("sh");
    shell.current_dir(dir).env("PIPE", pipe);
    let script = r#"outrider() { timeout 120 "$OUTRIDER_WINDOWS_RUNNER" "$OUTRIDER_WINDOWS_EXE" "$@" --agent "$PIPE"; }
        head -c 3M /dev/urandom >sent; outrider backup stream --name dump <sent >&2
        outrider restore --vm dump --to - >back; cmp sent back; wc -c <back"#;
    assert_eq!(output(shell, script), (3 * MIB).to_string());
}
