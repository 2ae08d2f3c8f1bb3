//! Converts guest timestamps to local ones.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use outrider_disk::guest::GuestTime;

/// Converts a guest's time; `None` if the year is out of range. FAT stores local times without a
/// time zone, so this machine's time zone is assumed.
pub(crate) fn moment(time: GuestTime) -> Option<Timestamp> {
    let stamp = Timestamp::new(time.seconds, i32::try_from(time.nanos).ok()?).ok()?;
    if !time.local {
        return Some(stamp);
    }
    let civil = stamp.to_zoned_datetime(TimeZone::UTC).datetime();
    Some(civil.to_zoned_datetime(TimeZone::system()).ok()?.timestamp())
}

pub(crate) fn system_time(time: GuestTime) -> Option<SystemTime> {
    moment(time)?.try_into().ok()
}

/// Whether a local file's time equals that of the guest's file. File systems round times
/// differently, by at most two seconds.
pub(crate) fn is_same(here: SystemTime, guest: SystemTime) -> bool {
    let apart = here.duration_since(guest).or_else(|_| guest.duration_since(here));
    apart.is_ok_and(|apart| apart <= Duration::from_secs(2))
}
