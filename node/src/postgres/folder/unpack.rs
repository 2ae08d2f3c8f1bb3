//! Unpacks the tar of a base backup.

use std::io;
use std::path::{Component, Path, PathBuf};

use outrider_postgres::{TABLESPACE_MAP, TAR_BLOCK};
use tokio::fs;
use tokio::io::{AsyncRead, AsyncReadExt, BufReader};

use super::settings::detach;
use super::{BUFFER_BYTES, CONTROL, DataFolder, PENDING_CONTROL, create_private};

impl DataFolder {
    /// Takes only files and folders, so nothing is written outside.
    pub(super) async fn unpack(&mut self, tar: impl AsyncRead + Unpin) -> io::Result<()> {
        let (mut tar, mut block) = (BufReader::with_capacity(BUFFER_BYTES, tar), [0; TAR_BLOCK]);
        while read_header(&mut tar, &mut block).await? {
            let header = tar::Header::from_byte_slice(&block);
            let (kind, size) = (header.entry_type(), header.entry_size()?);
            let name: PathBuf =
                header.path()?.components().filter(|it| *it != Component::CurDir).collect();
            let is_inside = name.components().all(|it| matches!(it, Component::Normal(_)));
            if !is_inside || !kind.is_dir() && !kind.is_file() {
                let why = format!("{name:?} in the base backup is not a file of a data folder");
                return Err(io::Error::other(why));
            }
            // PostgreSQL would replay the log into the folders of the original server.
            if name == Path::new(TABLESPACE_MAP) && size > 0 {
                return Err(io::Error::other(
                    "the base backup lacks the files of an additional tablespace: name an earlier \
                     one with --point",
                ));
            }

            let path =
                self.entry(if name == Path::new(CONTROL) { PENDING_CONTROL.into() } else { name });
            if kind.is_dir() {
                fs::create_dir_all(path).await?;
                continue;
            }
            self.check_space(size).await?;
            let mut file = create_private(&path).await?;
            if tokio::io::copy_buf(&mut (&mut tar).take(size), &mut file).await? < size {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if path.extension().is_some_and(|it| it == "conf") {
                detach(&path).await?;
            }
            let padding = size.next_multiple_of(TAR_BLOCK as u64) - size;
            tar.read_exact(&mut block[..padding as usize]).await?;
        }
        Ok(())
    }
}

/// Skips zeros up to the next header, and returns whether there is one. PostgreSQL 13 and 14 do not pad
/// their last member, so the zeros at the end of their tars fill no whole number of blocks.
async fn read_header(
    tar: &mut (impl AsyncRead + Unpin),
    header: &mut [u8; TAR_BLOCK],
) -> io::Result<bool> {
    let mut block = Vec::with_capacity(TAR_BLOCK);
    while (&mut *tar).take(TAR_BLOCK as u64).read_to_end(&mut block).await? > 0 {
        if block.iter().any(|byte| *byte != 0) {
            *header = block.try_into().map_err(|_| io::ErrorKind::UnexpectedEof)?;
            return Ok(true);
        }
        block.clear();
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::folder::PLAIN_CONF;

    /// A tar that ends with the last byte of its last member.
    fn unpadded_tar(members: &[(&str, &str)]) -> Vec<u8> {
        let mut tar = Vec::new();
        for (name, content) in members {
            let mut header = tar::Header::new_ustar();
            header.set_path(name).expect("a short name");
            header.set_size(content.len() as u64);
            if name.ends_with('/') {
                header.set_entry_type(tar::EntryType::Directory);
            }
            tar.resize(tar.len().next_multiple_of(TAR_BLOCK), 0);
            tar.extend(header.as_bytes());
            tar.extend(content.as_bytes());
        }
        tar
    }

    #[tokio::test]
    async fn a_tar_may_end_with_any_number_of_zeros_but_not_within_a_header() {
        let tar = unpadded_tar(&[("backup_manifest", "{}")]);
        for (end, is_complete) in
            [(vec![0; 1024], true), (vec![0; 1534], true), (vec![1; 600], false)]
        {
            let parent = tempfile::tempdir().expect("a folder");
            let mut folder = DataFolder::check(parent.path()).expect("it is empty");
            let unpacked = folder.unpack(&[&tar[..], &end].concat()[..]).await;
            assert_eq!(unpacked.is_ok(), is_complete, "{} bytes", end.len());
        }
    }

    #[tokio::test]
    async fn a_base_backup_that_points_to_the_tablespaces_of_its_server_is_refused() {
        let mut tar = unpadded_tar(&[(TABLESPACE_MAP, "16384 /srv/space\n")]);
        tar.extend([0; 1024]);

        let parent = tempfile::tempdir().expect("a folder");
        let mut folder = DataFolder::check(parent.path()).expect("it is empty");
        let error = folder.unpack(&tar[..]).await.expect_err("refused");
        assert!(error.to_string().contains("tablespace"), "{error}");
    }

    #[tokio::test]
    async fn the_configuration_of_an_earlier_recovery_counts_as_missing() {
        for (content, is_missing) in [(PLAIN_CONF, true), ("archive_mode = on\n", false)] {
            let mut tar =
                unpadded_tar(&[("postgresql.conf", content), ("global/", ""), (CONTROL, "")]);
            tar.extend([0; 1024]);

            let parent = tempfile::tempdir().expect("a folder");
            let mut folder = DataFolder::check(parent.path()).expect("it is empty");
            folder.unpack(&tar[..]).await.expect("unpacked");
            folder.configure("", "current", true).await.expect("configured");
            assert_eq!(folder.lacks_configuration, is_missing);
        }
    }
}
