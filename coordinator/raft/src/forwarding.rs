//! Connections to other members outside of Raft. They forward the console's requests to the leader.

use tonic::transport::{Channel, Error};

use crate::Member;

impl Member {
    /// The address of the leader, as members reach it. `None` if this member leads or none is
    /// known.
    pub fn other_leader(&self) -> Option<String> {
        let leader = self.current_leader().filter(|leader| *leader != self.id())?;
        self.membership().members.remove(&leader)
    }

    /// Expiry of the certificate used for connections, Unix seconds. A renewed certificate needs
    /// new ones.
    pub fn certificate_end(&self) -> i64 {
        self.network().identity().not_after_unix()
    }

    /// A connection to another member. It is established on use.
    pub fn connect(&self, address: &str) -> Result<Channel, Error> {
        Ok(crate::network::endpoint(self.network().identity(), address)?.connect_lazy())
    }
}
