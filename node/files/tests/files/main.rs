//! Restores files from real file systems and compares them with their sources. The tools that
//! create the images are those of Linux.

#![cfg(unix)]

mod acls;
mod archives;
mod diff;
mod drives;
mod hostile;
mod made;
mod mounts;
mod restored;
mod stored;
