//! Calls about what domains need: names, secrets, networks, filters and machine types.

use super::{Client, remote};
use crate::definition::requirements::SecretId;
use crate::rpc::{RpcError, XdrReader, XdrWriter};

/// `VIR_ERR_NO_SECRET`: the secret is not defined, or has no value.
pub(crate) const NO_SECRET: u32 = 66;

impl Client {
    pub(crate) async fn secret_xml(&self, id: &SecretId) -> Result<String, RpcError> {
        self.call(remote(143), self.secret(id).await?.u32(0)).await?.string()
    }

    /// libvirt refuses this for a private secret.
    pub(crate) async fn secret_value(&self, id: &SecretId) -> Result<Vec<u8>, RpcError> {
        self.call(remote(145), self.secret(id).await?.u32(0)).await?.bytes()
    }

    pub(crate) async fn define_secret(&self, xml: &str, value: &[u8]) -> Result<(), RpcError> {
        let defined = self.call(remote(142), XdrWriter::default().string(xml).u32(0)).await?;
        self.call(remote(144), as_argument(defined)?.bytes(value).u32(0)).await.map(drop)
    }

    pub(crate) async fn undefine_secret(&self, id: &SecretId) -> Result<(), RpcError> {
        self.call(remote(146), self.secret(id).await?).await.map(drop)
    }

    pub(crate) async fn find_domain(&self, name: &str) -> Result<(), RpcError> {
        self.call(remote(23), XdrWriter::default().string(name)).await.map(drop)
    }

    /// Starts a transient network.
    pub(crate) async fn create_network(&self, xml: &str) -> Result<(), RpcError> {
        self.call(remote(40), XdrWriter::default().string(xml)).await.map(drop)
    }

    pub(crate) async fn destroy_network(&self, name: &str) -> Result<(), RpcError> {
        self.call(remote(42), self.network(name).await?).await.map(drop)
    }

    pub(crate) async fn network_xml(&self, name: &str) -> Result<String, RpcError> {
        self.call(remote(43), self.network(name).await?.u32(0)).await?.string()
    }

    async fn network(&self, name: &str) -> Result<XdrWriter, RpcError> {
        let mut found = self.call(remote(46), XdrWriter::default().string(name)).await?;
        Ok(XdrWriter::default().string(&found.string()?).uuid(found.array()?))
    }

    pub(crate) async fn find_filter(&self, name: &str) -> Result<(), RpcError> {
        self.call(remote(175), XdrWriter::default().string(name)).await.map(drop)
    }

    /// The domain capabilities of an emulator, architecture, machine type and accelerator.
    pub(crate) async fn domain_capabilities(
        &self,
        machine: &[Option<String>; 4],
    ) -> Result<String, RpcError> {
        let arguments = machine.iter().fold(XdrWriter::default(), |writer, part| match part {
            Some(text) => writer.u32(1).string(text),
            None => writer.none(),
        });
        self.call(remote(342), arguments.u32(0)).await?.string()
    }

    async fn secret(&self, id: &SecretId) -> Result<XdrWriter, RpcError> {
        let (procedure, arguments) = match id {
            SecretId::Uuid(uuid) => (141, XdrWriter::default().uuid(uuid.into_bytes())),
            SecretId::Usage(kind, name) => (147, XdrWriter::default().u32(*kind).string(name)),
        };
        as_argument(self.call(remote(procedure), arguments).await?)
    }
}

fn as_argument(mut secret: XdrReader) -> Result<XdrWriter, RpcError> {
    Ok(XdrWriter::default().uuid(secret.array()?).u32(secret.u32()?).string(&secret.string()?))
}
