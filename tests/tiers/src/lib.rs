//! Decides which command runs each test. `tests/run` uses it, with cargo-nextest and without.
//!
//! | module | idea |
//! | --- | --- |
//! | [`inventory`] | lists the tests of a build |
//! | [`suites`] | assigns each test to one suite of `tests/suites.toml` |
//! | [`times`] | the recorded CPU time of each test, in `tests/cpu-seconds.tsv` |
//! | `measure` | runs one test, and measures it with all processes that it starts |
//! | [`summary`] | says what a run has left out |

pub mod inventory;
#[cfg(target_os = "linux")]
pub mod measure;
pub mod suites;
pub mod summary;
pub mod times;
