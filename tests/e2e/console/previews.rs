//! What runs is what was shown: each preview is confirmed after the world has changed, and twice.

mod findings;
mod groups;
mod jobs;
mod points;
mod remedies;
mod restores;
mod settings;
mod standbys;
mod storage;
mod targets;
mod users;
