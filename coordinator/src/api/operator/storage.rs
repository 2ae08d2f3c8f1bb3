//! Storage nodes: their layout, their maintenance and their space.

mod layout;
mod layout_guard;
mod layout_view;
mod maintenance;
mod usage;
