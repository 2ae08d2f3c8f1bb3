//! Calls the HTTP API at one coordinator, once, and over one connection. `Operator` would follow the
//! leader, and so hide what this coordinator answers.

use outrider_api as api;
use outrider_api::call::Endpoint;
use outrider_proto::rpc::passing_client::PassingClient;
use outrider_proto::status::status;
use outrider_proto::{error_code, rpc};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

pub(crate) struct MemberClient(pub(crate) Channel);

/// The parts of an answer's body.
pub(crate) struct Body(Streaming<rpc::PassReply>);

impl MemberClient {
    pub(crate) async fn status(&self) -> Result<api::FabricStatus, Status> {
        Ok(self.call(api::status_calls::status(), &()).await?.status)
    }

    /// The request is sent as the body, so a `GET` has the default query.
    pub(crate) async fn call<Request: Serialize, Answer: DeserializeOwned>(
        &self,
        endpoint: Endpoint<Request, Answer>,
        request: &Request,
    ) -> Result<Answer, Status> {
        self.open(endpoint, request).await?.whole().await
    }

    pub(crate) async fn open<Request: Serialize, Answer>(
        &self,
        endpoint: Endpoint<Request, Answer>,
        request: &Request,
    ) -> Result<Body, Status> {
        let json = rpc::Header { name: "content-type".into(), value: b"application/json".to_vec() };
        let request = rpc::PassRequest {
            method: endpoint.declaration.method.to_owned(),
            uri: format!("/api/v1{}", endpoint.path(str::to_owned)),
            headers: vec![json],
            body: serde_json::to_vec(request).expect("JSON"),
            from: String::new(),
        };

        let mut parts = PassingClient::new(self.0.clone()).pass(request).await?.into_inner();
        let head = parts.message().await?.ok_or_else(|| Status::unavailable("an empty answer"))?;
        if (200..300).contains(&head.status) {
            return Ok(Body(parts));
        }

        let api::ErrorAnswer { error } = Body(parts).whole().await?;
        Err(status(error_code::find(&error.code).expect("a known code"), error.message))
    }
}

impl Body {
    /// The next job of a watch. `None`: the watch has ended.
    pub(crate) async fn next_job(&mut self) -> Result<Option<api::Job>, Status> {
        let part = self.0.message().await?;

        Ok(part.map(|part| serde_json::from_slice(&part.body).expect("a job")))
    }

    async fn whole<Answer: DeserializeOwned>(mut self) -> Result<Answer, Status> {
        let mut body = Vec::new();
        while let Some(part) = self.0.message().await? {
            body.extend(part.body);
        }

        Ok(serde_json::from_slice(&body).expect("the declared answer"))
    }
}
