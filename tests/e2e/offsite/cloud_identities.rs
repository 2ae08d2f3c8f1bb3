//! Buckets without stored keys: MinIO's token service, and mocks of EC2 and Azure on loopback.

use std::process::Command;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use outrider_harness::object_store::{ObjectServer, ServerKind};
use outrider_tests::binary::Program;
use outrider_tests::command::{cli, refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use serde_json::json;

use super::targets::{backed_up, target};
use crate::console::logins::provider::{CLIENT, Provider};
use crate::monitoring::notifications::{http_answering, message, server};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn storage_nodes_and_commands_use_the_chosen_identity_and_no_other() {
    let provider = Provider::start();
    let Some((minio, role)) = minio_trusting(&provider) else { return };
    let mut fabric = Fabric::start(Plan::default()).await;
    let (point, kit) = (backed_up(&fabric, 4 * MIB).await, fabric.recovery_kit().await);
    let (token, choice) = (fabric.dir().join("token"), fabric.dir().join("credentials.toml"));
    let choose = |kind| std::fs::write(&choice, format!("identity = '{kind}'")).expect("written");
    let key = instance_key(&minio, &role, &provider.id_token(""));
    let (cloud, requests) = server(move |stream| http_answering(stream, |it| answer(it, &key)));
    let environment = [
        "env".to_owned(),
        format!("AWS_ROLE_ARN={role}"),
        format!("AWS_WEB_IDENTITY_TOKEN_FILE={}", text(&token)),
        format!("AWS_ENDPOINT_URL_STS=http://{}", minio.address()),
        format!("AWS_EC2_METADATA_SERVICE_ENDPOINT=http://{cloud}"),
        "AWS_EC2_METADATA_DISABLED=false".to_owned(),
        format!("AZURE_AUTHORITY_HOST=http://{cloud}"),
        format!("AZURE_FEDERATED_TOKEN_FILE={}", text(&token)),
        "AZURE_TENANT_ID=tenant".to_owned(),
        "AZURE_CLIENT_ID=client".to_owned(),
    ];
    let program = Program::native().behind(environment.map(Into::into).into());
    for node in &mut fabric.storage {
        node.replace(program.clone()).await;
    }
    let list = |url: &str| {
        let from = ["--from", url, "--kit", text(&kit), "--credentials", text(&choice)];
        format!("{:?}", program.command().args(["point", "list", "--json"]).args(from).output())
    };

    let url = minio.url();
    let add =
        ["target", "add", "cloud", &url, "--immutable-for=1d", "--credentials", text(&choice)];
    choose("web-identity");
    std::fs::write(&token, "not a token").expect("written");
    eventually("the token is refused", async || {
        let refusal = cli(&fabric, &add).stderr;
        if refusal.contains("AWS_WEB_IDENTITY_TOKEN_FILE") { Ok(()) } else { Err(refusal) }
    })
    .await;
    choose("workload-identity");
    refused(&fabric, &add, "can only be");
    choose("web-identity");
    std::fs::write(&token, provider.id_token("")).expect("written");
    target(&fabric, "add", &add[2..]);
    target(&fabric, "policy add p --group nightly --to cloud", &[]);
    target(&fabric, "copy cloud --wait --timeout 2m", &[]);
    let listed = list(&url);
    assert!(listed.contains(&point.point_id), "{listed}");
    assert_eq!(*requests.lock(), [""; 0], "no metadata service is asked");

    choose("instance-role");
    std::fs::write(&token, "federated").expect("written");
    target(&fabric, "edit cloud --credentials", &[text(&choice)]);
    let listed = list(&url);
    assert!(listed.contains(&point.point_id), "{listed}");

    choose("workload-identity");
    list(&format!("azure+http://{cloud}/container"));
    let request = message(&requests, "GET /container").await;
    assert!(request.contains("authorization: Bearer issued\r\n"), "{request}");
}

/// Also returns the role that the provider's tokens can assume.
fn minio_trusting(provider: &Provider) -> Option<(ObjectServer, String)> {
    let mut minio = Command::new(outrider_prerequisites::cached(ServerKind::Minio.cached_path())?);
    let discovery = format!("{}/.well-known/openid-configuration", provider.issuer());
    minio.env("MINIO_IDENTITY_OPENID_CONFIG_URL", discovery);
    minio.env("MINIO_IDENTITY_OPENID_CLIENT_ID", CLIENT);
    minio.env("MINIO_IDENTITY_OPENID_ROLE_POLICY", "readwrite");
    let role = BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, CLIENT.as_bytes()));
    outrider_prerequisites::have(&["curl"]).then(|| {
        let server = ObjectServer::start_with(ServerKind::Minio, minio).expect("MinIO starts");
        (server, format!("arn:minio:iam:::role/{role}"))
    })
}

/// Temporary credentials of MinIO, as the metadata service of EC2 writes them.
fn instance_key(minio: &ObjectServer, role: &str, token: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args(["--disable", "--noproxy", "*", &format!("http://{}/", minio.address()), "--data"]);
    curl.arg(format!(
        "Action=AssumeRoleWithWebIdentity&Version=2011-06-15&RoleArn={role}\
         &WebIdentityToken={token}"
    ));
    let xml = String::from_utf8(curl.output().expect("curl runs").stdout).expect("text");
    let field = |name| xml.split(['<', '>']).skip_while(|it| *it != name).nth(1).expect(&xml);
    let key = json!({
        "Code": "Success", "Token": field("SessionToken"), "Expiration": field("Expiration"),
        "AccessKeyId": field("AccessKeyId"), "SecretAccessKey": field("SecretAccessKey"),
    });
    key.to_string()
}

fn answer(request: &str, instance_key: &str) -> String {
    let has_session = request.contains("x-aws-ec2-metadata-token: session");
    let (status, body) = match request.split(" HTTP/").next().unwrap_or_default() {
        "PUT /latest/api/token" => (200, "session"),
        "GET /latest/meta-data/iam/security-credentials/" if has_session => (200, "role"),
        "GET /latest/meta-data/iam/security-credentials/role" if has_session => (200, instance_key),
        "POST /tenant/oauth2/v2.0/token" if request.contains("client_assertion=federated") => {
            (200, r#"{"access_token": "issued", "expires_in": 3600}"#)
        }
        _ => (403, ""),
    };
    let length = body.len();
    format!("HTTP/1.1 {status} \r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}")
}
