//! S3-compatible storage, with path-style addresses and Signature Version 4.

use std::fmt::Write;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use outrider_proto::target::BucketUrl;
use percent_encoding::percent_decode_str;
use reqwest::Method;
use ring::{digest, hmac};
use roxmltree::Node;
use tokio::sync::Mutex;

use super::http::{HttpClient, Request, RequestClass, Response};
use super::{Cursor, ListPage, Lock, Meter, ObjectStore, Version, VersionKey, xml};
use crate::format::{self, ObjectKind, ObjectName};
use crate::{Credentials, OffsiteError, TargetConfig, blocking};

const DEFAULT_REGION: &str = "us-east-1";
/// From this size on, the time that MD5 takes matters.
const MIN_CRC_BYTES: usize = 1 << 20;
/// `GLACIER_IR` is online. Other archive tiers are recognised when a read is refused.
const ARCHIVE_CLASSES: [&str; 2] = ["GLACIER", "DEEP_ARCHIVE"];
const NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";

pub(super) struct S3Store {
    http: HttpClient,
    bucket: String,
    /// Of all keys; ends with a slash.
    prefix: String,
    /// Whether the server has answered that it cannot list versions.
    lacks_versions: AtomicBool,
    /// Whether uploads can have a CRC-32C instead of an MD5, once that is known.
    checks_crc: Mutex<Option<bool>>,
}

impl S3Store {
    pub(super) fn new(
        config: &TargetConfig,
        url: &BucketUrl,
        meter: Meter,
    ) -> Result<Self, OffsiteError> {
        let region = region(url).to_owned();
        let signer =
            move |request: &mut Request, key: &Credentials, now| sign(request, key, &region, now);
        let folders: String = url.path.iter().skip(1).map(|part| format!("{part}/")).collect();
        Ok(Self {
            http: HttpClient::new(config, url, meter, Box::new(signer))?,
            bucket: url.path.first().cloned().unwrap_or_default(),
            prefix: format!("{folders}{}/", config.fabric),
            lacks_versions: AtomicBool::new(false),
            checks_crc: Mutex::default(),
        })
    }

    fn bucket_request(&self, class: RequestClass, method: Method) -> Request {
        Request::new(class, method, format!("/{}", self.bucket))
    }

    fn object_request(&self, class: RequestClass, method: Method, at: &VersionKey) -> Request {
        Request::new(class, method, format!("/{}/{}{}", self.bucket, self.prefix, at.key))
            .query(at.version.iter().map(|version| ("versionId", version)))
    }

    /// Some servers refuse a CRC, and others ignore it. So one is sent that is wrong.
    async fn checks_crc(&self) -> Result<bool, OffsiteError> {
        let mut known = self.checks_crc.lock().await;
        if known.is_none() {
            let content = Bytes::copy_from_slice(&format::salt());
            let key = ObjectName::of(ObjectKind::Probe, "", &content).to_string();
            let request = self.object_request(
                RequestClass::Write,
                Method::PUT,
                &VersionKey { key, version: None },
            );
            let mut request = with_crc(request, !crc32c::crc32c(&content), content);
            request.is_checksum_test = true;
            *known = Some(self.http.send(request).await?.is_checksum_mismatch());
        }
        Ok(*known == Some(true))
    }

    /// Sends the body with a checksum that the server verifies.
    async fn upload(&self, request: Request, content: Bytes) -> Result<Response, OffsiteError> {
        if content.len() >= MIN_CRC_BYTES && self.checks_crc().await? {
            let hashed = content.clone();
            let crc = blocking(move || crc32c::crc32c(&hashed)).await;
            match self.http.call(with_crc(request.clone(), crc, content.clone())).await {
                // It may demand MD5 with a lock.
                Err(OffsiteError::Refused { .. }) => *self.checks_crc.lock().await = Some(false),
                outcome => return outcome,
            }
        }
        self.http.call(request.body(content).await).await
    }

    /// Reads a page of `ListObjectVersions` or `ListObjectsV2`.
    fn page(&self, result: Node<'_, '_>) -> Option<ListPage> {
        let is_encoded = xml::text(result, "EncodingType") == Some("url");
        let decode = |key: &str| match is_encoded {
            true => percent_decode_str(&key.replace('+', " ")).decode_utf8_lossy().into_owned(),
            false => key.to_owned(),
        };
        let mut page = ListPage::default();
        for entry in result.children() {
            let is_delete_marker = entry.has_tag_name("DeleteMarker");
            if !(is_delete_marker
                || entry.has_tag_name("Version")
                || entry.has_tag_name("Contents"))
            {
                continue;
            }
            let version = Version {
                id: xml::text(entry, "VersionId").map(str::to_owned),
                size: if is_delete_marker { 0 } else { xml::text(entry, "Size")?.parse().ok()? },
                written_unix_ms: xml::unix_ms(xml::text(entry, "LastModified")?)?,
                etag: xml::text(entry, "ETag").map(str::to_owned),
                is_delete_marker,
                is_archived: xml::text(entry, "StorageClass")
                    .is_some_and(|class| ARCHIVE_CLASSES.contains(&class)),
            };
            let key = decode(xml::text(entry, "Key")?);
            page.versions.push((key.strip_prefix(&self.prefix)?.to_owned(), version));
        }
        if xml::text(result, "IsTruncated")? != "false" {
            let field = |name| xml::text(result, name);
            let markers = [
                ("key-marker", field("NextKeyMarker").map(decode)),
                ("version-id-marker", field("NextVersionIdMarker").map(str::to_owned)),
                ("continuation-token", field("NextContinuationToken").map(str::to_owned)),
            ];
            page.next.extend(markers.into_iter().filter_map(|(name, value)| Some((name, value?))));
            // A partial listing must never pass for a whole one.
            page.next.first()?;
        }
        Some(page)
    }
}

#[async_trait]
impl ObjectStore for S3Store {
    async fn put(
        &self,
        key: &str,
        content: Bytes,
        lock_until_unix_ms: Option<u64>,
    ) -> Result<Option<String>, OffsiteError> {
        let at = VersionKey { key: key.to_owned(), version: None };
        let mut request = self.object_request(RequestClass::Write, Method::PUT, &at);
        if let Some(until) = lock_until_unix_ms {
            request = request
                .header("x-amz-object-lock-mode", "COMPLIANCE")
                .header("x-amz-object-lock-retain-until-date", xml::timestamp(until).to_string());
        }
        let response = self.upload(request, content).await?;
        Ok(response.header("x-amz-version-id").map(str::to_owned))
    }

    async fn get(&self, at: &VersionKey, range: Range<u64>) -> Result<Option<Bytes>, OffsiteError> {
        let request = self.object_request(RequestClass::Read, Method::GET, at);
        self.http.read(request.range("range", &range)).await
    }

    async fn try_get(
        &self,
        at: &VersionKey,
        range: Range<u64>,
    ) -> Result<Option<Bytes>, OffsiteError> {
        let request = self.object_request(RequestClass::Read, Method::GET, at);
        self.http.read(request.range("range", &range).with_one_retry()).await
    }

    async fn list(&self, prefix: &str, cursor: Cursor) -> Result<ListPage, OffsiteError> {
        // Encoded, because a foreign key may contain characters that XML cannot.
        let request = self
            .bucket_request(RequestClass::List, Method::GET)
            .query([
                ("prefix", format!("{}{prefix}", self.prefix)),
                ("encoding-type", "url".into()),
            ])
            .query([("max-keys", self.http.tuning.list_page_len.to_string())])
            .query(cursor);
        let page = |response, root| {
            let body = self.http.successful(response)?.body;
            xml::parse(&body, root, |result| self.page(result))
                .ok_or_else(|| self.http.invalid("listing"))
        };
        if !self.lacks_versions.load(Ordering::Relaxed) {
            let response = self.http.send(request.clone().query([("versions", "")])).await?;
            if response.status != 501 || request.query.contains_key("key-marker") {
                return page(response, "ListVersionsResult");
            }
            self.lacks_versions.store(true, Ordering::Relaxed);
        }
        page(self.http.send(request.query([("list-type", "2")])).await?, "ListBucketResult")
    }

    async fn sibling_folders(&self) -> Result<Vec<String>, OffsiteError> {
        let parent = super::split_last_folder(&self.prefix).0;
        let query = [("list-type", "2"), ("prefix", parent), ("delimiter", "/")];
        let request = self.bucket_request(RequestClass::List, Method::GET).query(query);

        let body = self.http.call(request).await?.body;
        let read = |result: Node<'_, '_>| Some(xml::folders(result, "CommonPrefixes", "Prefix"));
        xml::parse(&body, "ListBucketResult", read).ok_or_else(|| self.http.invalid("listing"))
    }

    async fn delete(&self, versions: &[VersionKey]) -> Result<Vec<VersionKey>, OffsiteError> {
        let mut body = format!(r#"<Delete xmlns="{NAMESPACE}"><Quiet>true</Quiet>"#);
        for VersionKey { key, version } in versions {
            let id =
                version.as_ref().map(|id| format!("<VersionId>{}</VersionId>", xml::escape(id)));
            let (key, id) = (xml::escape(key), id.unwrap_or_default());
            let _ = write!(body, "<Object><Key>{}{key}</Key>{id}</Object>", self.prefix);
        }
        body.push_str("</Delete>");
        let request =
            self.bucket_request(RequestClass::Delete, Method::POST).query([("delete", "")]);
        let response = self.http.call(request.body(body.into()).await).await?;
        // The request succeeds even if every version remains.
        let remaining = xml::parse(&response.body, "DeleteResult", |result| {
            let errors = result.children().filter(|entry| entry.has_tag_name("Error"));
            let keys = errors.map(|error| xml::text(error, "Key")?.strip_prefix(&self.prefix));
            let failed: Vec<&str> = keys.collect::<Option<_>>()?;
            Some(versions.iter().filter(|at| failed.contains(&&*at.key)).cloned().collect())
        });
        remaining.ok_or_else(|| self.http.invalid("result of a deletion"))
    }

    async fn lock_of(&self, at: &VersionKey) -> Result<Option<Lock>, OffsiteError> {
        let request = self.object_request(RequestClass::Read, Method::GET, at);
        let response = self.http.send(request.query([("retention", "")])).await?;
        // The version has no lock, or the bucket has none at all.
        let code = response.code();
        if matches!(response.status, 404 | 501)
            || code == "InvalidRequest"
            || code.contains("ObjectLock")
        {
            return Ok(None);
        }
        let lock = xml::parse(&self.http.successful(response)?.body, "Retention", |retention| {
            let Some(date) = xml::text(retention, "RetainUntilDate") else { return Some(None) };
            let is_compliance = xml::text(retention, "Mode") == Some("COMPLIANCE");
            Some(Some(Lock { until_unix_ms: xml::unix_ms(date)?, is_compliance }))
        });
        lock.ok_or_else(|| self.http.invalid("lock date"))
    }

    async fn set_lock(&self, at: &VersionKey, until_unix_ms: u64) -> Result<(), OffsiteError> {
        let body = format!(
            r#"<Retention xmlns="{NAMESPACE}"><Mode>COMPLIANCE</Mode><RetainUntilDate>{}</RetainUntilDate></Retention>"#,
            xml::timestamp(until_unix_ms)
        );
        let request = self.object_request(RequestClass::Write, Method::PUT, at);
        self.http.call(request.query([("retention", "")]).body(body.into()).await).await.map(drop)
    }

    fn now_unix_ms(&self) -> u64 {
        self.http.now_unix_ms()
    }
}

fn with_crc(mut request: Request, crc: u32, body: Bytes) -> Request {
    request.body = body;
    request
        .header("x-amz-sdk-checksum-algorithm", "CRC32C")
        .header("x-amz-checksum-crc32c", BASE64_STANDARD.encode(crc.to_be_bytes()))
}

/// The given region, or that in a host such as `s3.eu-central-1.amazonaws.com`.
pub(super) fn region(url: &BucketUrl) -> &str {
    let in_host = url.authority.strip_prefix("s3.").and_then(|rest| rest.split('.').next());
    let in_host = in_host.filter(|label| label.contains('-') && label.ends_with(char::is_numeric));
    url.region.as_deref().or(in_host).unwrap_or(DEFAULT_REGION)
}

/// Signs all headers. A body is covered by its checksum, so that it is hashed only once.
fn sign(request: &mut Request, credentials: &Credentials, region: &str, now_unix_ms: u64) {
    let sha256 = |bytes: &[u8]| hex::encode(digest::digest(&digest::SHA256, bytes));
    let time = xml::timestamp(now_unix_ms).strftime("%Y%m%dT%H%M%SZ").to_string();
    let payload = if request.body.is_empty() { sha256(&[]) } else { "UNSIGNED-PAYLOAD".into() };
    request.headers.insert("x-amz-date", time.clone());
    request.headers.insert("x-amz-content-sha256", payload.clone());
    request
        .headers
        .extend(credentials.session_token.clone().map(|it| ("x-amz-security-token", it)));

    let names = request.headers.keys().copied().collect::<Vec<_>>().join(";");
    let headers: String =
        request.headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
    let (method, path, query) = (&request.method, &request.path, request.encoded_query());
    let canonical = format!("{method}\n{path}\n{query}\n{headers}\n{names}\n{payload}");
    let scope = [&time[..8], region, "s3", "aws4_request"];
    let text =
        format!("AWS4-HMAC-SHA256\n{time}\n{}\n{}", scope.join("/"), sha256(canonical.as_bytes()));
    let secret = format!("AWS4{}", credentials.secret).into_bytes();
    let signature = scope.into_iter().chain([&*text]).fold(secret, |key, part| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec()
    });
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential={}/{},SignedHeaders={names},Signature={}",
        credentials.key_id,
        scope.join("/"),
        hex::encode(signature)
    );
    request.headers.insert("authorization", authorization);
}

#[cfg(test)]
mod tests {
    use outrider_proto::target::TargetUrl;

    use super::*;

    #[test]
    fn the_region_is_given_or_taken_from_the_host() {
        for (text, expected) in [
            ("s3://s3.eu-central-1.amazonaws.com/b", "eu-central-1"),
            ("s3://s3.us-west-004.backblazeb2.com/b", "us-west-004"),
            ("s3://s3.my-company.example/b", DEFAULT_REGION),
            ("s3://s3.eu-central-1.example/b?region=auto", "auto"),
        ] {
            let Ok(TargetUrl::S3(url)) = text.parse() else { panic!("{text}") };
            assert_eq!(region(&url), expected);
        }
    }
}
