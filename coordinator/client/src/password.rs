//! First passwords of users.

use outrider_process::secret::Secret;

/// A password of 80 random bits. It uses only letters and digits that are hard to confuse.
pub fn new_password() -> String {
    const LETTERS: &[u8; 32] = b"abcdefghjkmnpqrstvwxyz0123456789";
    let bytes = Secret::<16>::random();
    let letters = bytes.expose().iter().map(|byte| char::from(LETTERS[usize::from(byte % 32)]));
    let letters: Vec<char> = letters.collect();
    letters.chunks(4).map(String::from_iter).collect::<Vec<_>>().join("-")
}

#[cfg(test)]
mod tests {
    use super::new_password;

    #[test]
    fn passwords_are_long_enough_and_differ() {
        let (one, other) = (new_password(), new_password());
        assert_eq!((one.len(), one.matches('-').count()), (19, 3), "{one}");
        assert_ne!(one, other);
    }
}
