//! A stream cannot be read again. Each fault ends in an exact point, or in none.

use std::io::Write;
use std::process::{Child, Stdio};

use api::Job;
use outrider_api as api;
use outrider_tests::{Plan, eventually};

use super::Site;

/// Starts a backup of standard input, and returns when the agent has read most of `content`.
async fn begin(site: &Site, content: &[u8]) -> (Child, Job) {
    let mut sender = site.shell("exec outrider backup stream --name dump --stdin");
    let mut sender =
        sender.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it starts");
    sender.stdin.as_mut().expect("piped").write_all(content).expect("sent");
    site.fabric.operator.placed_on("dump", super::GUEST).await;
    let has_read = |job: &Job| {
        job.ended_unix_ms == 0
            && job.stats.is_some_and(|it| it.read_bytes > content.len() as u64 / 2)
    };
    let job = eventually("the job reads", async || {
        site.fabric.operator.jobs("dump").await.into_iter().find(has_read).ok_or_else(String::new)
    });
    (sender, job.await)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_incomplete_stream_makes_no_point() {
    let mut site = Site::start(Plan::default(), "").await;
    for (command, why) in [
        ("sh -c 'seq 900000; exit 3'", "exit status: 3"),
        ("sh -c 'seq 900000; kill -9 $$'", "SIGKILL"),
        ("no-such-program", "No such file"),
        ("true", "is empty"),
    ] {
        site.fails(&format!("outrider backup stream --name dump -- {command}"), why);
    }
    site.fails("(echo half; exit 1) | outrider backup stream --name dump", "--stdin accepts this");
    site.fails("outrider backup stream --name dump <.", "Is a directory");
    site.fails("outrider backup stream --name ../dump -- yes", "cannot name a stream");
    site.fails("outrider backup stream --name dump --agent nowhere -- yes", "no agent answers");

    for fault in ["sender", "agent", "operator"] {
        let (mut sender, job) = begin(&site, &vec![7; 1 << 20]).await;
        let _still_open = sender.stdin.take();
        match fault {
            "sender" => sender.kill().expect("killed"),
            "agent" => {
                site.agent.restart();
                site.agent.ready().await;
            }
            _ => _ = site.fabric.operator.cancel(&job.job_id).await.expect("cancelled"),
        }
        assert!(!sender.wait().expect("it ends").success(), "{fault}");
        assert!(!site.fabric.operator.ended(&job.job_id).await.data_safe, "{fault}");
    }
    assert_eq!(site.fabric.operator.points("dump").await, []);
    assert_eq!(site.sh("outrider backup stream --name dump -- echo whole >&2; outrider restore --vm dump --to -"), "whole");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_outlasts_restarts_of_the_storage_nodes_and_the_coordinator() {
    let plan = Plan {
        storage: 2,
        replicas: 2,
        min_durable: 2,
        lease_ms: [60_000, 500, 50_000],
        ..Plan::default()
    };
    let mut site = Site::start(plan, "").await;
    site.sh("head -c 90M /dev/urandom >content");
    let content = std::fs::read(site.path("content")).expect("read");
    // More than the agent keeps in memory.
    let (head, tail) = content.split_at(84 << 20);
    let (mut sender, _) = begin(&site, head).await;
    site.fabric.start_storage(0..2).await;
    site.fabric.start_coordinator(0).await;
    sender.stdin.take().expect("piped").write_all(tail).expect("sent");
    let output = sender.wait_with_output().expect("it ends");
    assert!(output.status.success(), "{output:?}");
    site.fabric.storage[0].kill();
    site.sh("outrider restore --vm dump --to - | cmp - content");
}
