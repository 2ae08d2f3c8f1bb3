//! Storage nodes: their layout, their maintenance and their space.

mod layout;
mod layout_facts;
mod layout_guard;
pub(super) mod layout_view;
mod maintenance;
mod usage;
