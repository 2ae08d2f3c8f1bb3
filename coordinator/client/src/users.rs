//! Calls about users of the console.

use outrider_process::secret::Secret;
use outrider_proto::rpc;
use outrider_proto::rpc::people_client::PeopleClient;
use tonic::Status;

use super::Operator;
use crate::call::{ask, ask_once};

impl Operator {
    /// All users.
    pub async fn users(&self) -> Result<Vec<rpc::User>, Status> {
        Ok(ask!(self, PeopleClient, list_users, rpc::ListUsersRequest {})?.users)
    }

    /// Creates a user.
    pub async fn add_user(&self, request: rpc::AddUserRequest) -> Result<rpc::User, Status> {
        ask_once!(self, PeopleClient, add_user, request)
    }

    /// Changes a user's role or password; empty fields keep their values.
    pub async fn change_user(&self, request: rpc::ChangeUserRequest) -> Result<rpc::User, Status> {
        ask!(self, PeopleClient, change_user, request)
    }

    /// Deletes a user.
    pub async fn remove_user(&self, name: &str) -> Result<(), Status> {
        let request = rpc::RemoveUserRequest { name: name.to_owned() };
        ask_once!(self, PeopleClient, remove_user, request).map(drop)
    }
}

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
