//! Memory that a controller keeps for each session.

use std::collections::BTreeMap;

use crate::ids::SessionId;

/// A value for each session. A new session of the same name starts with the default, so nothing that
/// was sent to an earlier one counts as sent.
#[derive(Debug, Default)]
pub(crate) struct PerSession<T>(BTreeMap<String, (u64, T)>);

impl<T: Default> PerSession<T> {
    pub(crate) fn get(&self, id: &SessionId) -> Option<&T> {
        self.0.get(&id.name).filter(|(number, _)| *number == id.number).map(|(_, value)| value)
    }

    /// `id` must be the current session of its name.
    pub(crate) fn entry(&mut self, id: &SessionId) -> &mut T {
        let (number, value) = self.0.entry(id.name.clone()).or_default();
        if *number != id.number {
            (*number, *value) = (id.number, T::default());
        }
        value
    }
}
