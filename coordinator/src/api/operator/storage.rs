//! Storage nodes and their layout.

mod layout;
mod layout_guard;
