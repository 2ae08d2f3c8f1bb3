//! Converts times and time zones as Windows writes them, where they enter a coordinator.
//!
//! The state holds only the 24-hour clock and IANA names, which every release can read. Its parsers
//! know nothing else, so a text that is not converted is refused rather than stored.

use outrider_api::settings::FabricSettings;
use outrider_proto::time_window::with_24_hour_clock;
use outrider_proto::time_zone::iana_name;
use outrider_settings::alerts::DeliverySettings;

/// Converts the times in rules or windows.
pub(crate) fn convert_times<'t>(texts: impl IntoIterator<Item = &'t mut String>) {
    for text in texts {
        *text = with_24_hour_clock(text);
    }
}

pub(crate) fn convert_zone(zone: &mut Option<String>) {
    if let Some(name) = zone {
        *name = iana_name(name).to_owned();
    }
}

pub(crate) fn convert_delivery(delivery: &mut DeliverySettings) {
    convert_times(delivery.quiet.iter_mut().chain(&mut delivery.report));
    convert_zone(&mut delivery.zone);
}

/// Converts a whole document, so that a spelling does not count as a difference from the state.
pub(crate) fn convert_settings(settings: &mut FabricSettings) {
    for group in &mut settings.groups {
        let schedule = &mut group.settings.schedule;
        for texts in [&mut schedule.rules, &mut schedule.hours, &mut schedule.first_full_hours] {
            convert_times(texts.iter_mut().flatten());
        }
        convert_zone(&mut schedule.zone);
    }

    for target in &mut settings.targets {
        convert_times(target.settings.bandwidth.iter_mut().flatten());
        convert_zone(&mut target.settings.zone);
    }
    for policy in &mut settings.copy_policies {
        convert_times(policy.settings.schedule.iter_mut().flatten());
    }
    for receiver in &mut settings.receivers {
        convert_delivery(&mut receiver.settings.delivery);
    }
}
