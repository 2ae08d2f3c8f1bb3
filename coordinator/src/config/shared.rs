//! The keys of `coordinator.toml` that decide for the whole fabric.
//!
//! Each member reports those that its file sets, and the leader replicates them. So they apply
//! under every leader. Where files disagree, the safer value applies.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_control::alarm::{Alarm, AlarmCode};
use outrider_control::settings::Settings;
use outrider_process::config::{self, ByteSize, ConfigError};
use outrider_state::coordinators::settings::{SharedSettings, StatedSettings};
use serde_json::Value;

/// Keys and tables that concern only the coordinator whose file has them. Those of the first layout
/// count once, on the first leader.
const LOCAL: [&str; 22] = [
    "name",
    "id",
    "fabric",
    "identity_dir",
    "data_dir",
    "kek_file",
    "listen",
    "members",
    "advertise",
    "zone",
    "observability",
    "storage.nodes",
    "storage.pg_count",
    "storage.replicas",
    "storage.min_durable",
    "state_backups.look",
    "raft",
    "space",
    "console",
    "proxy",
    "log",
    "telemetry",
];

/// A configuration file, and the keys that it sets, such as `retention.delete_delay`.
#[derive(Debug, Clone, Default)]
pub struct ConfigFile {
    path: PathBuf,
    keys: BTreeSet<String>,
}

/// Whom a key concerns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyScope {
    Local,
    Fabric,
}

/// Which of two values is the safer one.
#[derive(Clone, Copy)]
enum Safer {
    Higher,
    Lower,
    /// 0 stands for no limit.
    HigherOrZero,
    /// 0 switches it off.
    LowerButZero,
}

struct SharedKey {
    name: &'static str,
    safer: Safer,
    get: fn(&Settings) -> u64,
    set: fn(&mut Settings, u64),
}

/// A value as the state stores it.
trait StoredValue {
    fn stored(&self) -> u64;
    fn set_stored(&mut self, value: u64);
}

macro_rules! shared_keys {
    ($($name:literal: $safer:ident, $($field:ident).+;)*) => {
        const SHARED: &[SharedKey] = &[$(SharedKey {
            name: $name,
            safer: Safer::$safer,
            get: |settings| settings.$($field).+.stored(),
            set: |settings, value| settings.$($field).+.set_stored(value),
        },)*];
    };
}

shared_keys! {
    "lease.duration": Higher, lease.duration;
    "lease.renew": Higher, lease.renew;
    "lease.cutoff": Higher, lease.cutoff;
    "storage.repair_delay": Lower, storage.repair_delay;
    "orphans.every": Lower, survey_interval;
    "orphans.checkpoint_age": Lower, orphan_bounds.checkpoint_ms;
    "orphans.merge": Lower, orphan_bounds.merge_ms;
    "orphans.absent_after": Higher, absent_after;
    "state_backups.every": LowerButZero, state_backup_interval;
    "retention.delete_delay": Higher, retention.delete_delay;
    "retention.collect_every": Higher, retention.collect_every;
    "retention.read_time": Higher, retention.read_time;
    "retention.confirm_percent": Lower, retention.confirm_percent;
    "retention.confirm_bytes": Lower, retention.confirm_bytes;
    "retention.second_approver": Higher, retention.second_approver;
    "retention.local_approver": Higher, retention.local_approver;
    "enrolment.valid": Lower, enrolment_validity;
    "limits.jobs_per_host": Lower, limits.per_host;
    "limits.jobs": Lower, limits.fabric;
    "limits.jobs_per_volume": Lower, limits.per_volume;
    "limits.jobs_per_storage_node": Lower, limits.per_storage_node;
    "limits.runs": Higher, limits.runs;
    "limits.back_off": Lower, limits.back_off_ms;
    "limits.back_off_max": Lower, limits.back_off_max_ms;
    "limits.keep_jobs_days": HigherOrZero, limits.keep_jobs_ms;
}

/// The scope of a key such as `retention.delete_delay`. `None` if it has not been given one.
pub fn scope(key: &str) -> Option<KeyScope> {
    let table = key.split_once('.').map_or(key, |(table, _)| table);
    if table == "alerts" || SHARED.iter().any(|shared| shared.name == key) {
        return Some(KeyScope::Fabric);
    }
    let is_local = LOCAL.contains(&key) || LOCAL.contains(&table);
    is_local.then_some(KeyScope::Local)
}

impl ConfigFile {
    /// Finds the keys that a file sets.
    ///
    /// # Errors
    /// [`ConfigError`].
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let tables: BTreeMap<String, Value> = config::load(path)?;
        let mut keys = BTreeSet::new();
        for (name, table) in &tables {
            let name = super::section_name(name);
            let own = table.as_object().into_iter().flat_map(|table| table.keys());
            keys.extend(own.map(|key| format!("{name}.{key}")));
        }

        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        Ok(Self { path, keys })
    }

    pub(crate) fn has_receivers(&self) -> bool {
        self.keys.contains("alerts.mail") || self.keys.contains("alerts.webhooks")
    }

    /// The values of the keys that it sets, without the receivers. `own` are its settings.
    pub(crate) fn stated(&self, coordinator: &str, own: &Settings) -> StatedSettings {
        // The times of a lease are valid only together.
        let sets_lease = self.keys.iter().any(|key| key.starts_with("lease."));
        let stated = SHARED.iter().filter(|key| {
            self.keys.contains(key.name) || sets_lease && key.name.starts_with("lease.")
        });
        StatedSettings {
            origin: format!("{} on {coordinator}", self.path.display()),
            values: stated.map(|key| (key.name.to_owned(), (key.get)(own))).collect(),
            receivers: None,
        }
    }
}

/// A coordinator's `own` settings with the safest values that any file has.
pub(crate) fn effective(own: &Settings, shared: &SharedSettings) -> Settings {
    let mut settings = own.clone();
    for key in SHARED {
        if let Some((_, value)) = key.safest(shared) {
            (key.set)(&mut settings, value);
        }
    }
    settings
}

/// `None` if all files agree that set the same key.
pub(crate) fn alarm(shared: &SharedSettings) -> Option<Alarm> {
    let mut differences = Vec::new();
    for key in SHARED {
        let Some((safest, applied)) = key.safest(shared) else { continue };
        let overruled = shared.values_of(key.name).into_iter().filter(|(_, own)| *own != applied);
        let overruled = Vec::from_iter(overruled.map(|(file, _)| file.origin.as_str()));
        if !overruled.is_empty() {
            differences.push(format!(
                "`{}` applies as in {}, and not as in {}",
                key.name,
                safest.origin,
                overruled.join(" or ")
            ));
        }
    }

    let receivers = shared.receivers();
    if receivers.windows(2).any(|pair| pair[0].1.digest != pair[1].1.digest) {
        let files = Vec::from_iter(receivers.iter().map(|(file, _)| file.origin.as_str()));
        differences.push(format!(
            "`[alerts]` differs in {}, so all their receivers apply",
            files.join(" and ")
        ));
    }

    (!differences.is_empty()).then(|| {
        Alarm::new(
            AlarmCode::SettingsDiffer,
            "fabric",
            format!("the coordinators' files disagree: {}", differences.join("; ")),
            "set the same value in these files, or keep the key in only one of them, and restart \
             the coordinators whose files you have changed",
        )
    })
}

impl SharedKey {
    fn safest<'s>(&self, shared: &'s SharedSettings) -> Option<(&'s StatedSettings, u64)> {
        shared.values_of(self.name).into_iter().max_by_key(|&(_, value)| match self.safer {
            Safer::Higher => value,
            Safer::Lower => u64::MAX - value,
            Safer::HigherOrZero => value.wrapping_sub(1),
            Safer::LowerButZero => value.wrapping_neg(),
        })
    }
}

macro_rules! stored_numbers {
    ($($number:ty),*) => {$(
        impl StoredValue for $number {
            fn stored(&self) -> u64 {
                u64::try_from(*self).unwrap_or(u64::MAX)
            }
            fn set_stored(&mut self, value: u64) {
                *self = value.try_into().unwrap_or(Self::MAX);
            }
        }
    )*};
}
stored_numbers!(u8, u32, u64, usize);

impl StoredValue for bool {
    fn stored(&self) -> u64 {
        (*self).into()
    }
    fn set_stored(&mut self, value: u64) {
        *self = value != 0;
    }
}

impl StoredValue for Duration {
    fn stored(&self) -> u64 {
        self.as_millis().try_into().unwrap_or(u64::MAX)
    }
    fn set_stored(&mut self, value: u64) {
        *self = Self::from_millis(value);
    }
}

impl StoredValue for ByteSize {
    fn stored(&self) -> u64 {
        self.as_u64()
    }
    fn set_stored(&mut self, value: u64) {
        *self = Self(value);
    }
}

/// A limit that a file sets is never absent.
impl StoredValue for Option<usize> {
    fn stored(&self) -> u64 {
        self.map_or(u64::MAX, |limit| limit.stored())
    }
    fn set_stored(&mut self, value: u64) {
        self.get_or_insert_default().set_stored(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::components::settings;

    const EXAMPLE: &str = r#"
        name = "c1"
        id = 1
        fabric = "0191f2f4-0000-7000-8000-000000000000"
        identity_dir = "."
        data_dir = "data"
        kek_file = "kek"
        listen = "127.0.0.1:9801"
        members = [{ id = 1, address = "127.0.0.1:9801" }]
    "#;

    /// The settings of the last of these files, once all of them are replicated.
    fn fabric_of(files: &[&str]) -> (Settings, Option<Alarm>) {
        let folder = tempfile::tempdir().expect("a folder");
        let (mut shared, mut last) = (SharedSettings::default(), None);
        for (text, id) in files.iter().zip(1..) {
            let path = folder.path().join(format!("c{id}.toml"));
            std::fs::write(&path, format!("{EXAMPLE}\n{text}")).expect("written");
            let own = settings(&config::load(&path).expect("valid"), String::new(), None);
            let file = ConfigFile::read(&path).expect("valid");
            shared.record(id, file.stated(&format!("c{id}"), &own));
            last = Some(own);
        }
        (effective(&last.expect("a file"), &shared), alarm(&shared))
    }

    #[test]
    fn a_key_of_one_file_applies_under_a_leader_whose_file_omits_it() {
        let (settings, alarm) =
            fabric_of(&["[retention]\nsecond_approver = true\ndelete_delay = \"1h\"", ""]);
        assert!(settings.retention.second_approver && alarm.is_none());
        assert_eq!(settings.retention.delete_delay, Duration::from_secs(3600));
    }

    #[test]
    fn the_safer_value_applies_where_files_disagree() {
        let safe = "[retention]\ndelete_delay = \"30days\"\n[copies]\nevery = \"1h\"";
        let risky = "[retention]\ndelete_delay = \"0s\"\n[state_backups]\nevery = \"0s\"";
        for files in [[safe, risky], [risky, safe]] {
            let (settings, alarm) = fabric_of(&files);
            assert_eq!(settings.retention.delete_delay, Duration::from_secs(30 * 24 * 3600));
            assert_eq!(settings.state_backup_interval, Duration::from_secs(3600));
            assert!(format!("{alarm:?}").contains("`retention.delete_delay` applies as in"));
        }
    }
}
