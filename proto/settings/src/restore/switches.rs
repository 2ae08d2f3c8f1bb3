//! Pairs of a VM's switch and the host's switch that takes its place, as flags and as JSON.
//!
//! Their order matters: the first pair that fits an adapter decides, and a restored machine gets an
//! adapter for each. A JSON object has no order, so it is read as sorted, and other orders are lists.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::ToSchema;

/// One map, or several in their order.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(untagged, expecting = "`switches` maps names of switches to names of switches")]
pub enum SwitchMaps {
    /// Its pairs are sorted by their keys.
    One(BTreeMap<String, String>),
    /// Earlier maps take precedence.
    Several(Vec<BTreeMap<String, String>>),
}

/// Parses "OLD=NEW". A switch whose name contains "=" can only be given by its id.
///
/// # Errors
/// One of the two is missing.
pub fn switch_choice(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((from, to)) if !from.is_empty() && !to.is_empty() => Ok((from.into(), to.into())),
        _ => Err("expected OLD=NEW: what the VM had, and what it gets on the host".to_owned()),
    }
}

/// For `#[serde(with)]`.
///
/// # Errors
/// Those of the serializer.
pub fn serialize<S: Serializer>(
    choices: &[(String, String)],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let maps = if choices.is_sorted_by(|earlier, later| earlier.0 < later.0) {
        SwitchMaps::One(choices.iter().cloned().collect())
    } else {
        SwitchMaps::Several(choices.iter().map(|choice| [choice.clone()].into()).collect())
    };

    maps.serialize(serializer)
}

/// For `#[serde(with)]`.
///
/// # Errors
/// The value is not one of [`SwitchMaps`].
pub fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<(String, String)>, D::Error> {
    Ok(match SwitchMaps::deserialize(deserializer)? {
        SwitchMaps::One(map) => map.into_iter().collect(),
        SwitchMaps::Several(maps) => maps.into_iter().flatten().collect(),
    })
}
