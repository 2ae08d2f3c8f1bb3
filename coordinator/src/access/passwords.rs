//! Validates, hashes and checks users' passwords with Argon2id.

use std::time::Duration;

use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use argon2::{Algorithm, Argon2, Params, Version};
use outrider_process::runtime::blocking;
use tokio::sync::Semaphore;
use tonic::Status;

/// Shortest password, in characters.
const MIN_CHARACTERS: usize = 10;
/// Longest password, in bytes.
const MAX_BYTES: usize = 1_000;
/// Maximum number of concurrent hashes. Each takes 19 MiB and a whole core.
static HASH_PERMITS: Semaphore = Semaphore::const_new(2);
/// How long a login waits for its turn.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// Hashes a new password.
///
/// # Errors
/// A sentence for the user who chose the password.
pub async fn hash(password: String) -> Result<String, Status> {
    if password.chars().count() < MIN_CHARACTERS || password.len() > MAX_BYTES {
        return Err(Status::invalid_argument(format!(
            "a password has at least {MIN_CHARACTERS} characters and at most {MAX_BYTES} bytes; choose another one"
        )));
    }
    let hashed = work(move || {
        let hashed = argon2id().hash_password(password.as_bytes());
        hashed.map(|hash: PasswordHash| hash.to_string())
    });
    hashed.await?.map_err(|error| Status::internal(format!("the password was not hashed: {error}")))
}

/// Whether the password matches the hash. Without a hash, the check takes as long and fails.
///
/// # Errors
/// Too many logins are running at the same time.
pub async fn is_right(password: String, hash: Option<String>) -> Result<bool, Status> {
    work(move || {
        let argon2 = argon2id();
        match hash {
            Some(hash) => argon2.verify_password(password.as_bytes(), hash.as_str()).is_ok(),
            None => {
                let _: Result<PasswordHash, _> = argon2.hash_password(password.as_bytes());
                false
            }
        }
    })
    .await
}

/// With the parameters that OWASP recommends: 19 MiB, two passes, one lane. A stored hash names its
/// own.
fn argon2id() -> Argon2<'static> {
    let params = Params::new(19 * 1024, 2, 1, Some(32)).expect("within Argon2's limits");
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
}

async fn work<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    let busy = |_| Status::unavailable("too many users log in right now; try again in a moment");
    let _permit =
        tokio::time::timeout(QUEUE_TIMEOUT, HASH_PERMITS.acquire()).await.map_err(busy)?;
    let done = blocking::spawn(work).await;
    done.map_err(|error| Status::internal(format!("a password was not looked at: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_right_password_fits_and_short_ones_are_refused() {
        let hashed = hash("correct horse".into()).await.expect("long enough");
        assert!(hashed.starts_with("$argon2id$v=19$m=19456,t=2,p=1$"), "{hashed}");
        assert_ne!(hash("correct horse".into()).await.expect("again"), hashed, "salted");
        assert!(is_right("correct horse".into(), Some(hashed.clone())).await.expect("checked"));
        assert!(!is_right("correct horsE".into(), Some(hashed)).await.expect("checked"));
        assert!(!is_right("correct horse".into(), None).await.expect("checked"));
        let refusal = hash("short".into()).await.expect_err("too short");
        assert!(refusal.message().contains("at least 10"), "{refusal}");
    }
}
