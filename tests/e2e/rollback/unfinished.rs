//! What an operator sees of a rollback that the host cannot finish by itself.

use std::path::{Path, PathBuf};

use outrider_lab::When;
use outrider_tests::command::done;
use outrider_tests::eventually;
use serde_json::Value;

use super::disks::{VM, backed_up_vm, spoil};
use super::interruptions::{hold_next_call, wait_until_held};

const ALARM: &str = "write-unfinished";

/// The record of a rollback below this folder.
fn find_record(folder: &Path) -> Option<PathBuf> {
    folder.read_dir().ok()?.flatten().map(|entry| entry.path()).find_map(|path| {
        let is_record = path.extension().is_some_and(|extension| extension == "json")
            && path
                .to_string_lossy()
                .rsplit(['/', '\\'])
                .take(2)
                .any(|part| part.contains("rollback"));
        if is_record { Some(path) } else { find_record(&path) }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_with_hidden_disks_raises_an_alarm_until_a_rollback_has_repaired_it() {
    let (mut fabric, point) = backed_up_vm().await;
    spoil(&fabric, 2).await;
    let rollback = ["rollback", "--point", &point.point_id, "--again"];

    let hold = hold_next_call(&fabric, "ApplySnapshot", When::Before).await;
    done(&fabric, &rollback);
    wait_until_held(&fabric, hold).await;
    let record_path = find_record(fabric.dir()).expect("a record");
    let record = std::fs::read(&record_path).expect("read");
    let orphans = done(&fabric, &["host", "orphans"]).to_string();
    assert!(!orphans.contains("unfinished write"), "a job works on it: {orphans}");

    fabric.lab.release(hold).await.expect("released");
    for job in fabric.operator.jobs(VM).await {
        fabric.operator.done(&job.job_id).await;
    }

    // The host as a crash after the commit would leave it, once the logs are lost, too.
    fabric.agent("alpha").kill();
    let mut record: Value = serde_json::from_slice(&record).expect("JSON");
    let mut hidden_disks = Vec::new();
    for disk in fabric.seen(VM).await.disks {
        let hidden_disk = Path::new(&disk.chain[0]).with_extension("being-rolled-back.vhdx");
        std::fs::rename(&disk.chain[0], &hidden_disk).expect("hidden");
        hidden_disks.push(hidden_disk.display().to_string());
    }
    record["phase"] = "mixed".into();
    std::fs::write(&record_path, record.to_string()).expect("written");
    fabric.agent("alpha").restart();

    let alarm = fabric.alarm(ALARM).await;
    assert!(alarm.what.contains(VM) && alarm.next.contains("outrider rollback"), "{alarm:?}");

    let orphans = done(&fabric, &["host", "orphans"]);
    let [orphan] = &orphans["orphans"].as_array().expect("a list")[..] else { panic!("{orphans}") };
    assert_eq!(orphan["what"], "unfinished write");
    assert_eq!(orphan["chain"], Value::from(hidden_disks));

    done(&fabric, &[&rollback[..], &["--wait"]].concat());
    eventually("the alarm ends", async || {
        let alarms = fabric.operator.status().await.map_err(|error| error.to_string())?.alarm_list;
        if alarms.iter().all(|alarm| alarm.code != ALARM) {
            Ok(())
        } else {
            Err(format!("{alarms:?}"))
        }
    })
    .await;
    fabric.assert_disks_are(&fabric.seen(VM).await, &point).await;
}
