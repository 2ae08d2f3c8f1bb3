//! `outrider verify report` and `outrider verify signature`. The signature covers the exact bytes of
//! the report and lies in a file of its own, so that other tools can check it, too.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::Args;
use outrider_process::io::fs;
use outrider_proto::rpc;
use ring::signature::{ED25519, UnparsedPublicKey};
use serde_json::{Value, json};

use crate::cli::Done;
use crate::cli::connect::Connection;
use crate::output;
use crate::report::Failure;

#[derive(Debug, Args)]
pub(crate) struct Report {
    /// Only the VMs of this protection group
    #[arg(long)]
    group: Option<String>,
    /// Write the report to this file as JSON, and its signature to FILE.sig
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(crate) struct Signature {
    /// The report; its signature is read from FILE.sig
    file: PathBuf,
    /// The fabric's public key, as `outrider verify report --to` prints it; without it, the coordinators are asked
    #[arg(long, value_parser = public_key)]
    key: Option<[u8; 32]>,
    #[command(flatten)]
    connection: Connection,
}

fn public_key(text: &str) -> Result<[u8; 32], &'static str> {
    let bytes = BASE64_STANDARD.decode(text).ok();
    bytes.and_then(|bytes| bytes.try_into().ok()).ok_or("expected 44 characters of base64")
}

pub(super) async fn make(args: Report, json: bool) -> Done {
    let request = rpc::VerificationReportRequest { group: args.group.unwrap_or_default() };
    let signed = args.connection.open()?.verification_report(request).await?;
    let report: Value = serde_json::from_str(&signed.report)?;
    let key = BASE64_STANDARD.encode(&signed.public_key);
    if let Some(to) = &args.to {
        let to = std::path::absolute(to)?;
        fs::write_atomic(&to, signed.report.as_bytes())?;
        fs::write_atomic(&to.with_added_extension("sig"), &signed.signature)?;
    }
    if json {
        output::json(&json!({ "ok": true, "key": key, "report": report }));
    } else {
        show(&report);
        if let Some(to) = &args.to {
            println!("\n{} is signed with the key {key}", to.display());
        }
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn check(args: Signature, json: bool) -> Done {
    let (report, signature) = (read(&args.file)?, read(&args.file.with_added_extension("sig"))?);
    let key = match args.key {
        Some(key) => key.to_vec(),
        None => args.connection.open()?.verification_report(Default::default()).await?.public_key,
    };
    if UnparsedPublicKey::new(&ED25519, key).verify(&report, &signature).is_err() {
        return Err(Failure::new(format!("the signature of {} is not valid", args.file.display()))
            .because("the report was changed, or another fabric signed it")
            .hint(
                "Get both files again, byte for byte, and the key of the fabric that made them.",
            ));
    }
    let report: Value = serde_json::from_slice(&report)?;
    if json {
        output::json(&json!({ "ok": true, "report": report }));
    } else {
        let made = output::time(report["made_unix_ms"].as_u64().unwrap_or_default());
        println!(
            "the signature is valid: fabric {} made this report at {made}\n",
            text(&report["fabric"])
        );
        show(&report);
    }
    Ok(ExitCode::SUCCESS)
}

fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    std::fs::read(path)
        .map_err(|e| Failure::from(e).during(format!("cannot read {}", path.display())))
}

fn show(report: &Value) {
    let rows = report["vms"].as_array().into_iter().flatten().map(|vm| {
        let at = |level: &str| result(&vm["verified"][level]);
        let points = match vm["damaged_points"].as_u64() {
            Some(damaged @ 1..) => format!("{}, {damaged} DAMAGED", vm["points"]),
            _ => vm["points"].to_string(),
        };
        let (name, took) = (text(&vm["name"]), time(&vm["restore_ms"]));
        [name, points, at("presence"), at("content"), at("source"), at("restore"), at("boot"), took]
    });
    let headers =
        ["vm", "points", "presence", "content", "source", "restore", "boot", "restored in"];
    println!("{}", output::right(output::table(headers, rows.collect()), &[1, 7]));
    let groups = report["groups"].as_object().into_iter().flatten();
    let total = report["group"].is_null().then(|| ("(all VMs)".to_owned(), &report["total"]));
    let rows =
        groups.map(|(name, times)| (name.clone(), times)).chain(total).map(|(name, times)| {
            let measured = format!("{} of {}", times["measured"], times["vms"]);
            [name, measured, time(&times["sum_ms"]), time(&times["longest_ms"])]
        });
    let headers = ["group", "vms measured", "one after another", "slowest vm"];
    println!("\n{}", output::right(output::table(headers, rows.collect()), &[1, 2, 3]));
}

fn result(check: &Value) -> String {
    match check["unix_ms"].as_u64().map(output::ago) {
        Some(age) if check["ok"] == true => age,
        Some(age) => format!("FAILED {age}"),
        None => "-".to_owned(),
    }
}

fn time(ms: &Value) -> String {
    ms.as_u64().filter(|ms| *ms > 0).map_or_else(|| "-".to_owned(), output::millis)
}

fn text(value: &Value) -> String {
    output::or_dash(value.as_str().unwrap_or_default())
}
