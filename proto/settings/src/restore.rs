//! The options of restores and rollbacks. The list at the end of this file declares each of them once.

mod flags;
pub mod switches;

use clap::Args;
pub use flags::Flags;
use outrider_proto::quantity;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use self::switches::switch_choice;

/// An entry gives the flag of `outrider restore` with its help, and the JSON key with its schema:
///
/// ```text
/// /// help
/// #[arg(long)]
/// name: Type => name, rollback { /** its help there */ #[arg(long)] };
/// ```
///
/// - With `=> name`, it is a *job option*: its job stores it, and its agent receives it, under that
///   name. The coordinator alone reads the others.
/// - With `rollback`, a rollback has it, too.
///
/// A request leaves out the keys that have their defaults, so a leader of an earlier release refuses
/// only an option that it would have to ignore.
///
/// The first token is `$`, for the macro that this one declares.
macro_rules! restore_options {
    (
        $d:tt
        $(
            $(#[doc = $doc:tt])+ #[arg $flag:tt] $(#[$kind:ident $arguments:tt])*
            $name:ident: $type:ty $(=> $job_field:ident)?
            $(, rollback { $(#[doc = $rollback_doc:tt])+ #[arg $rollback_flag:tt] })?;
        )*
    ) => {
        /// The options of `outrider restore`.
        #[derive(Debug, Clone, Default, PartialEq, Eq, Args, Serialize, Deserialize, ToSchema)]
        #[serde(default, deny_unknown_fields)]
        pub struct RestoreRequest {
            /// Id of a recovery point.
            #[arg(skip)]
            pub point_id: String,
            /// For its newest recovery point, instead of `point_id`.
            #[arg(skip)]
            pub vm: String,
            /// With `vm`: its last clean recovery point instead.
            #[arg(skip)]
            #[serde(skip_serializing_if = "is_default")]
            pub last_clean: bool,
            /// Empty: where the VM ran last.
            #[arg(skip)]
            pub to_host: String,
            $(
                $(#[doc = $doc])+
                #[arg $flag]
                $(#[$kind $arguments])*
                #[serde(skip_serializing_if = "is_default")]
                pub $name: $type,
            )*
        }

        /// The options of `outrider rollback`.
        #[derive(Debug, Clone, Default, PartialEq, Eq, Args, Serialize, Deserialize, ToSchema)]
        #[serde(default, deny_unknown_fields)]
        pub struct RollbackRequest {
            /// Id of a recovery point.
            #[arg(skip)]
            pub point_id: String,
            /// For its newest recovery point, instead of `point_id`.
            #[arg(skip)]
            pub vm: String,
            /// With `vm`: its last clean recovery point instead.
            #[arg(skip)]
            #[serde(skip_serializing_if = "is_default")]
            pub last_clean: bool,
            /// Compare only what change tracking names. The next backup then compares all data
            #[arg(long)]
            pub quick: bool,
            $($(
                $(#[doc = $rollback_doc])+
                #[arg $rollback_flag]
                #[serde(skip_serializing_if = "is_default")]
                pub $name: $type,
            )?)*
        }

        impl RollbackRequest {
            /// The restore in place as which the rollback is planned. It does not show `quick`.
            #[must_use]
            pub fn into_restore(self) -> RestoreRequest {
                RestoreRequest {
                    point_id: self.point_id,
                    vm: self.vm,
                    last_clean: self.last_clean,
                    overwrite: true,
                    $($($name: restore_options!(@first self.$name, $rollback_flag),)?)*
                    ..RestoreRequest::default()
                }
            }
        }

        /// Adds a field for each job option to a struct: to its declaration, or to its literal,
        /// where the values are taken from the fields of `source`.
        ///
        /// ```text
        /// with_job_options! { pub struct Name { other: u32, } }
        /// with_job_options!(source => Name { other: 1 })
        /// ```
        #[macro_export]
        macro_rules! with_job_options {
            ($d(#[$d attribute:meta])* pub struct $d target:ident { $d($d others:tt)* }) => {
                $d(#[$d attribute])*
                pub struct $d target {
                    $($(#[doc = "As in `RestoreRequest`."] pub $job_field: $type,)?)*
                    $d($d others)*
                }
            };
            ($d source:expr => $d target:ident { $d($d others:tt)* }) => {
                $d target {
                    $($($job_field: Clone::clone(&$d source.$job_field),)?)*
                    $d($d others)*
                }
            };
        }
    };
    (@first $value:expr, $ignored:tt) => { $value };
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Rounds up, and never to 0, which would stand for no check.
fn boot_check_seconds(text: &str) -> Result<u64, String> {
    /// Up to this, the time can be added to any clock.
    const MAX_YEARS: u64 = 5000;

    let time = quantity::duration(text).map_err(|error| error.to_string())?;
    if time.as_secs() / (366 * 24 * 3600) >= MAX_YEARS {
        return Err(format!("that is more than {MAX_YEARS} years; write for example 15min or 4h"));
    }
    Ok((time.as_secs() + u64::from(time.subsec_millis() > 0)).max(1))
}

restore_options! {
    $

    /// The name of the restored VM; without it the one that it has now, or had last. For several
    /// VMs, * stands for the own name of each: '*-copy'
    #[arg(long)]
    name: String;

    /// The folder on the host. Empty: a new one on the volume of the original, or on another one
    /// with room. Several VMs get a folder each in it.
    #[arg(long = "to", value_name = "DIR")]
    #[arg(help = "The folder on that host; without it a new one on the volume of the original, or \
                  on another one with room. Several VMs get a folder each in it. With --offline or \
                  --from, a folder on this machine for the disks as VHDX files; no VM is made. \
                  With -, a stream goes to standard output")]
    folder: String;

    /// Replace the VM itself, if it still exists
    #[arg(long)]
    overwrite: bool => overwrite;

    /// Replace another VM that has the name: its id, as `outrider vm list` shows it
    #[arg(long, value_name = "ID")]
    replace: String;

    /// Keep the GUID also for a copy. A VM that is replaced or recovered keeps it anyway
    #[arg(long)]
    keep_guid: bool => keep_guid;

    /// Give a VM that is replaced or recovered a new GUID and new MAC addresses
    #[arg(long, conflicts_with = "keep_guid")]
    new_guid: bool;

    /// Make it a clustered role
    #[arg(long)]
    highly_available: bool => highly_available;

    /// Maps switches of the VM (`*`: any other one) to switches of the host. A list of such maps
    /// keeps its order, in which a restored machine gets its adapters.
    #[arg(long = "switch", value_name = "OLD=NEW", value_parser = switch_choice)]
    #[arg(help = "Connect what was connected to the virtual switch OLD to the switch NEW of that \
                  host (name or id; may be given several times; * is any other switch)")]
    #[serde(with = "switches")]
    #[schema(value_type = switches::SwitchMaps, inline, default = json!({}))]
    switches: Vec<(String, String)>;

    /// Leave the network adapters unconnected, as those of a copy are while its original exists
    #[arg(long)]
    disconnect: bool => disconnect;

    /// Connect the VM although its original, or another copy, is on the same network
    #[arg(long, conflicts_with = "disconnect")]
    connect: bool;

    /// Replace a VM that has run since it was restored, and discard what it has written
    #[arg(long)]
    again: bool, rollback {
        /// Roll a VM back that has run since it was restored, and discard what it has written
        #[arg(long)]
    };

    /// Restore although the VM would exist twice, or lose its group, its replication, a device or
    /// later data. The refusal says which
    #[arg(long)]
    force: bool => force, rollback {
        /// Roll back although the VM would exist twice or get no new generation ID, or a host
        /// cannot tell whether a clone builds on it
        #[arg(long)]
    };

    /// Restore a recovery point although it is infected or marked suspect
    #[arg(long)]
    accept_infected: bool, rollback {
        /// Roll back to a recovery point although it is infected or marked suspect
        #[arg(long)]
    };

    /// Write encrypted disks in the clear
    #[arg(long)]
    decrypt: bool => decrypt;

    /// Discard a saved state that another host could not resume
    #[arg(long)]
    discard_saved_state: bool => discard_saved_state;

    /// Restore the checkpoints that the point holds, too; without it the VM comes back flat
    #[arg(long)]
    with_checkpoints: bool => with_checkpoints;

    /// Restore the VM as it was at this checkpoint of the point (name or GUID)
    #[arg(long, value_name = "CHECKPOINT", conflicts_with = "with_checkpoints")]
    checkpoint: String => checkpoint;

    /// Keep the files of the VM that --overwrite or --replace replaces, and hold the recovery point
    /// with its present state
    #[arg(long)]
    keep_replaced: bool => keep_replaced, rollback {
        /// Hold the recovery point with the VM's present state until `point release`
        #[arg(long)]
    };

    /// Do not store the present state of the VM that is replaced. The restore cannot be undone
    #[arg(long, conflicts_with = "keep_replaced")]
    discard: bool, rollback {
        /// Do not store the VM's present state first. The rollback cannot be undone
        #[arg(long, conflicts_with = "keep_replaced")]
    };

    /// Start the VM at once: it reads from the recovery point while its disks are written
    #[arg(long, conflicts_with_all = ["with_checkpoints", "without_coordinators"])]
    instant: bool;

    /// Write zeros where data is lost, list those ranges, and exit with 1 if there are any. Reads
    /// the point twice
    #[arg(long, conflicts_with_all = ["instant", "test"])]
    zero_lost: bool => zero_lost;

    /// Start the VM afterwards
    #[arg(long)]
    power_on: bool => power_on, rollback {
        /// Start the VM afterwards
        #[arg(long)]
    };

    /// Start the VM, and check that it boots within this time. 0: no check.
    #[arg(id = "boot_check", long = "boot-check", value_name = "TIME", help = BOOT_CHECK_HELP)]
    #[arg(num_args = 0..=1, default_missing_value = "5m", value_parser = boot_check_seconds)]
    boot_check_seconds: u64, rollback {
        /// Start the VM, and check that it boots within this time. 0: no check.
        #[arg(
            id = "boot_check", long = "boot-check", value_name = "TIME", help = BOOT_CHECK_HELP,
            num_args = 0..=1, default_missing_value = "5m", value_parser = boot_check_seconds
        )]
    };

    /// With --boot-check: only this text on the serial console counts (QEMU)
    #[arg(long, value_name = "TEXT", requires = "boot_check")]
    boot_text: String, rollback {
        /// With --boot-check: only this text on the serial console counts (QEMU)
        #[arg(long, value_name = "TEXT", requires = "boot_check")]
    };

    /// With --boot-check: a settled picture on the screen counts, too; weak, for a boot loader's
    /// menu is one (QEMU)
    #[arg(long, requires = "boot_check", conflicts_with = "boot_text")]
    boot_screen: bool, rollback {
        /// With --boot-check: a settled picture on the screen counts, too (QEMU)
        #[arg(long, requires = "boot_check", conflicts_with = "boot_text")]
    };

    /// With --boot-check and --disconnect: only a connection to this TCP port of the guest counts.
    /// Add its address if that is static (QEMU)
    #[arg(long, value_name = "[ADDRESS:]PORT", requires_all = ["boot_check", "disconnect"])]
    #[arg(conflicts_with_all = ["boot_text", "boot_screen"])]
    boot_port: String;
}

const BOOT_CHECK_HELP: &str = "Start the VM and see whether it boots: within TIME its guest agent \
                               (Hyper-V: its heartbeat service) must answer, or a login prompt \
                               must appear on its serial console";

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::*;

    #[derive(Parser)]
    struct Rollback {
        #[command(flatten)]
        request: Flags<RollbackRequest>,
    }

    fn rollback(flags: &str) -> Result<RollbackRequest, clap::Error> {
        let words = ["rollback"].into_iter().chain(flags.split_whitespace());

        Rollback::try_parse_from(words).map(|command| command.request.0)
    }

    #[test]
    fn an_omitted_flag_has_the_default_of_its_key() {
        assert_eq!(rollback("").expect("valid"), RollbackRequest::default());
    }

    #[test]
    fn a_boot_check_is_never_shortened_or_dropped() {
        for (time, seconds) in [("", 300), ("0s", 1), ("1500ms", 2), ("2m", 120)] {
            let request = rollback(&format!("--boot-check {time}")).expect("valid");
            assert_eq!(request.boot_check_seconds, seconds, "{time}");
        }
        rollback("--boot-text ready").expect_err("it needs the check");
    }

    #[test]
    fn a_rollback_is_planned_with_each_of_its_options() {
        let flags = "--keep-replaced --again --force --power-on --boot-check 9s --boot-text up";
        let restore = rollback(flags).expect("valid").into_restore();

        let expected = json!({
            "point_id": "", "vm": "", "to_host": "", "overwrite": true, "keep_replaced": true,
            "again": true, "force": true, "power_on": true, "boot_check_seconds": 9,
            "boot_text": "up",
        });
        assert_eq!(json!(restore), expected);
    }

    #[test]
    fn switches_keep_their_order_through_json() {
        for (texts, json) in [
            (["a=1", "b=2"], json!({"a": "1", "b": "2"})),
            (["b=2", "a=1"], json!([{"b": "2"}, {"a": "1"}])),
            (["a=2", "a=1"], json!([{"a": "2"}, {"a": "1"}])),
        ] {
            let switches = texts.map(|text| switch_choice(text).expect("valid")).to_vec();
            let request = RestoreRequest { switches, ..RestoreRequest::default() };

            let sent = json!(request);
            assert_eq!(sent["switches"], json);
            assert_eq!(serde_json::from_value::<RestoreRequest>(sent).expect("valid"), request);
        }
    }
}
