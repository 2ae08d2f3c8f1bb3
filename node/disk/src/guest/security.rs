//! The owner and access control lists of a file on NTFS.

use super::GuestError;
use super::bytes::{slice, u8_at, u16_at, u32_at};

const HEADER_LEN: usize = 20;
const REVISION: u8 = 1;
/// Control bit: the parts are found by offsets, not by pointers.
const SELF_RELATIVE: u16 = 0x8000;
/// Length of the fixed part of a SID, and of the header of an ACL.
const PART_HEADER_LEN: usize = 8;

/// A self-relative security descriptor ([MS-DTYP] 2.4.6) whose parts all lie within its bytes, so
/// that an operating system can be given a pointer to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecurityDescriptor(Vec<u8>);

impl SecurityDescriptor {
    /// # Errors
    /// [`GuestError`], if the bytes are not such a descriptor.
    pub fn parse(bytes: Vec<u8>) -> Result<Self, GuestError> {
        let bad = |detail| Err(GuestError::damaged("a security descriptor", detail));
        if bytes.len() < HEADER_LEN
            || u8_at(&bytes, 0) != REVISION
            || u16_at(&bytes, 2) & SELF_RELATIVE == 0
        {
            return bad("its header is invalid");
        }
        let sid_len = |part: &[u8]| PART_HEADER_LEN + 4 * usize::from(u8_at(part, 1));
        let acl_len = |part: &[u8]| usize::from(u16_at(part, 2));
        let fits = |field, len: fn(&[u8]) -> usize| match u32_at(&bytes, field) as usize {
            0 => true,
            at => slice(&bytes, at, PART_HEADER_LEN)
                .is_some_and(|header| slice(&bytes, at, len(header)).is_some()),
        };
        // Owner, group, audit list, access list.
        if !(fits(4, sid_len) && fits(8, sid_len) && fits(12, acl_len) && fits(16, acl_len)) {
            return bad("a part of it is cut off");
        }
        Ok(Self(bytes))
    }

    /// The descriptor as NTFS stores it.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_descriptor_that_points_outside_of_itself_is_refused() {
        let header = [1, 0, 4, 0x80, 20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 32, 0, 0, 0];
        let (system, empty_list) =
            ([1, 1, 0, 0, 0, 0, 0, 5, 18, 0, 0, 0], [2, 0, 8, 0, 0, 0, 0, 0]);
        let intact = [&header[..], &system, &empty_list].concat();
        assert!(SecurityDescriptor::parse(intact.clone()).is_ok());
        for len in 0..intact.len() {
            assert!(SecurityDescriptor::parse(intact[..len].to_vec()).is_err(), "{len} bytes");
        }
        for (at, byte) in [(3, 0), (7, 0xff), (21, 9), (34, 9)] {
            let mut changed = intact.clone();
            changed[at] = byte;
            assert!(SecurityDescriptor::parse(changed).is_err(), "byte {at}");
        }
    }
}
