//! The commands that Outrider sends to QEMU and to guest agents, directly or through libvirt. Pure.

#![allow(missing_docs, reason = "the names are those of QEMU's QMP reference")]

use std::net::Ipv4Addr;

use serde::Serialize;
use serde::de::IgnoredAny;

use super::blocks::BITMAP_GRANULARITY;
use super::replies::*;
use super::wire::Command;

/// Defines a function for each `"command" function(arguments) { constant arguments } -> Reply;`.
macro_rules! commands {
    ($(
        $name:literal $function:ident($($(#[$serde:meta])? $argument:ident: $type:ty),*)
        $({ $($constant:ident: $value:literal),* })? $(-> $reply:ty)?;
    )*) => {$(
        #[allow(non_camel_case_types)]
        pub fn $function($($argument: $type),*) -> Command$(<$reply>)? {
            #[derive(Serialize)]
            #[serde(rename_all = "kebab-case")]
            struct Arguments<$($argument,)* $($($constant,)*)?> {
                $($(#[$serde])? $argument: $argument,)*
                $($($constant: $constant,)*)?
            }
            Command::new($name, Arguments { $($argument,)* $($($constant: $value,)*)? })
        }
    )*};
}

commands! {
    "qmp_capabilities" qmp_capabilities();
    "query-version" query_version() -> VersionInfo;
    "query-uuid" query_uuid() -> UuidInfo;
    "query-name" query_name() -> NameInfo;
    "query-status" query_status() -> StatusInfo;
    "query-iothreads" query_iothreads() -> Vec<IgnoredAny>;
    "query-chardev" query_chardev() -> Vec<ChardevInfo>;
    "stop" stop();
    "cont" cont();
    "quit" quit();
    "human-monitor-command" human_monitor_command(command_line: &str) -> String;
    "ringbuf-read" ringbuf_read(device: &str, size: u64) { format: "utf8" } -> String;
    "screendump" screendump(filename: &str, format: &str);
    "netdev_add" netdev_add(id: &str, #[serde(flatten)] options: Netdev);
    "netdev_del" netdev_del(id: &str);
    "object-add" secret_add(id: &str, data: &str) { qom_type: "secret" };
    "object-del" object_del(id: &str);

    "query-migrate" query_migrate() -> StatusInfo;
    "query-migrate-capabilities" query_migrate_capabilities() -> Vec<MigrationCapability>;
    "migrate-set-capabilities" migrate_set_capabilities(capabilities: &[MigrationCapability]);

    "query-fdsets" query_fdsets() -> Vec<FdsetInfo>;
    "add-fd" add_fd(opaque: &str) -> FdsetInfo;
    "remove-fd" remove_fd(fdset_id: u64);
    "getfd" getfd(fdname: &str);
    "closefd" closefd(fdname: &str);

    "query-block" query_block() -> Vec<BlockInfo>;
    "query-named-block-nodes" query_named_block_nodes() { flat: true } -> Vec<BlockNode>;
    "x-debug-query-block-graph" query_block_graph() -> BlockGraphInfo;
    "blockdev-add" blockdev_add(node_name: &str, #[serde(flatten)] options: Blockdev);
    "blockdev-del" blockdev_del(node_name: &str);
    "qom-set" set_drive(path: &str, value: &str) { property: "drive" };
    "block-dirty-bitmap-add" bitmap_add(node: &str, name: &str, granularity: u64, persistent: bool);
    "block-dirty-bitmap-remove" bitmap_remove(node: &str, name: &str);
    "transaction" transaction(actions: &[TransactionAction]);

    "nbd-server-start" nbd_server_start(addr: ListenAddress);
    "nbd-server-stop" nbd_server_stop();
    "query-block-exports" query_block_exports() -> Vec<BlockExportInfo>;
    "block-export-add" block_export_add(
        id: &str, name: &str, node_name: &str, #[serde(flatten)] metadata: Option<ExportMetadata>
    ) { r#type: "nbd", writable: false };
    "block-export-del" block_export_del(id: &str) { mode: "hard" };

    "query-block-jobs" query_block_jobs() -> Vec<BlockJobInfo>;
    // The job has to dismiss itself: QEMU 7.2 crashes when block nodes are listed before that.
    "block-stream" block_stream(job_id: &str, device: &str)
        { on_error: "stop", auto_finalize: false, auto_dismiss: true };
    "job-pause" job_pause(id: &str);
    "job-resume" job_resume(id: &str);
    "job-finalize" job_finalize(id: &str);
    "job-cancel" job_cancel(id: &str);

    "guest-sync-delimited" guest_sync_delimited(id: u32) -> u32;
    "guest-ping" guest_ping();
    "guest-fsfreeze-status" guest_fsfreeze_status() -> String;
    "guest-fsfreeze-freeze" guest_fsfreeze_freeze();
    "guest-fsfreeze-thaw" guest_fsfreeze_thaw() -> u64;
}

/// Copies a bitmap to a new one that does not record, because QEMU exports only those.
pub fn bitmap_copy(original: BitmapRef, node: &str, name: &str) -> Command {
    let granularity = BITMAP_GRANULARITY;
    transaction(&[
        TransactionAction::BlockDirtyBitmapAdd { node, name, granularity, disabled: true },
        TransactionAction::BlockDirtyBitmapMerge { node, target: name, bitmaps: [original] },
    ])
}

#[derive(Serialize)]
#[serde(tag = "type", content = "data", rename_all = "kebab-case")]
pub enum TransactionAction<'a> {
    BlockDirtyBitmapAdd { node: &'a str, name: &'a str, granularity: u64, disabled: bool },
    BlockDirtyBitmapMerge { node: &'a str, target: &'a str, bitmaps: [BitmapRef<'a>; 1] },
}

#[derive(Serialize)]
#[serde(untagged)]
pub enum BitmapRef<'a> {
    Local(&'a str),
    External { node: &'a str, name: &'a str },
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ExportMetadata<'a> {
    Bitmaps([BitmapRef<'a>; 1]),
    AllocationDepth(bool),
}

#[derive(Serialize)]
#[serde(tag = "driver", rename_all = "kebab-case", rename_all_fields = "kebab-case")]
pub enum Blockdev<'a> {
    File { filename: &'a str, locking: &'a str },
    CopyBeforeWrite { file: &'a str, target: &'a str, on_cbw_error: &'a str, cbw_timeout: u64 },
    Luks { file: &'a Blockdev<'a>, key_secret: &'a str },
    SnapshotAccess { file: &'a str },
}

#[derive(Serialize)]
#[serde(tag = "type", content = "data", rename_all = "kebab-case")]
pub enum ListenAddress<'a> {
    Fd { str: &'a str },
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum Netdev {
    Hubport {
        hubid: usize,
        netdev: &'static str,
    },
    User {
        restrict: bool,
        ipv4: bool,
        ipv6: bool,
        net: String,
        host: Option<Ipv4Addr>,
        dns: Option<Ipv4Addr>,
        dhcpstart: Ipv4Addr,
        hostfwd: [PortForward; 1],
    },
}

#[derive(Serialize)]
pub struct PortForward {
    pub str: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_have_the_names_and_the_nesting_of_qemus_schema() {
        assert_eq!(stop().line(Some(1)), b"{\"execute\":\"stop\",\"id\":1}\n");
        assert_eq!(stop().passthrough(), r#"{"arguments":{},"execute":"stop"}"#);
        for (metadata, json) in [
            (None, ""),
            (Some(ExportMetadata::AllocationDepth(true)), r#""allocation-depth":true,"#),
            (Some(ExportMetadata::Bitmaps([BitmapRef::Local("b")])), r#""bitmaps":["b"],"#),
        ] {
            let rest = r#""id":"i","name":"e","node-name":"n","type":"nbd","writable":false"#;
            assert_eq!(
                block_export_add("i", "e", "n", metadata).passthrough(),
                format!(r#"{{"arguments":{{{json}{rest}}},"execute":"block-export-add"}}"#)
            );
        }
    }
}
