//! The address of an off-site target.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use crate::target::TargetError;

/// The IPv6 address of the EC2 instance metadata service.
const EC2_METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

/// Where a target is. It never contains a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TargetUrl {
    /// `s3://HOST[:PORT]/BUCKET[/PREFIX][?region=REGION]`; `s3+http://` without TLS.
    S3(BucketUrl),
    /// `azure://HOST[:PORT]/CONTAINER[/PREFIX]`; `azure+http://` without TLS. After an IP address,
    /// the account comes before the container.
    Azure(BucketUrl),
    /// A folder.
    Folder(String),
    /// `disks:FOLDER[;FOLDER]`: rotated disks, mounted at these folders or directly below them.
    Disks(Vec<String>),
}

/// A bucket or container, and a place in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BucketUrl {
    /// Whether the server is reached by HTTPS.
    pub tls: bool,
    /// Host, with its port if one was given.
    pub authority: String,
    /// The parts of the path; at least one.
    pub path: Vec<String>,
    /// Region for signatures, if one was given.
    pub region: Option<String>,
}

impl TargetUrl {
    /// Whether the target is a bucket or container.
    #[must_use]
    pub fn needs_credentials(&self) -> bool {
        matches!(self, Self::S3(_) | Self::Azure(_))
    }
}

impl FromStr for TargetUrl {
    type Err = TargetError;

    fn from_str(text: &str) -> Result<Self, TargetError> {
        let url = match (text.split_once("://"), text.strip_prefix("disks:")) {
            (_, Some(folders)) if folders.split(';').any(str::is_empty) => Err("names no folder"),
            (_, Some(folders)) => Ok(Self::Disks(folders.split(';').map(Into::into).collect())),
            (Some(("s3", rest)), _) => BucketUrl::parse(rest, true).map(Self::S3),
            (Some(("s3+http", rest)), _) => BucketUrl::parse(rest, false).map(Self::S3),
            (Some(("azure", rest)), _) => BucketUrl::parse(rest, true).map(Self::Azure),
            (Some(("azure+http", rest)), _) => BucketUrl::parse(rest, false).map(Self::Azure),
            (Some(_), _) => Err("has an unknown scheme"),
            (None, _) if text.is_empty() => Err("is empty"),
            (None, _) => Ok(Self::Folder(text.into())),
        };
        url.map_err(|problem| TargetError::Url { problem })
    }
}

impl fmt::Display for TargetUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scheme, url) = match self {
            Self::S3(url) => ("s3", url),
            Self::Azure(url) => ("azure", url),
            Self::Folder(folder) => return f.write_str(folder),
            Self::Disks(folders) => return write!(f, "disks:{}", folders.join(";")),
        };
        let plain = if url.tls { "" } else { "+http" };
        write!(f, "{scheme}{plain}://{}/{}", url.authority, url.path.join("/"))?;
        url.region.iter().try_for_each(|region| write!(f, "?region={region}"))
    }
}

impl BucketUrl {
    fn parse(text: &str, tls: bool) -> Result<Self, &'static str> {
        if text.contains('@') {
            return Err("contains credentials, which are given separately");
        }
        let (place, region) = match text.split_once('?') {
            None => (text, None),
            Some((place, query)) => {
                let region = query.strip_prefix("region=").filter(|region| is_name(region));
                (place, Some(region.ok_or("has a parameter other than region")?.to_owned()))
            }
        };
        let (authority, path) =
            place.trim_end_matches('/').split_once('/').ok_or("names no host, or no bucket")?;
        let authority = authority.to_ascii_lowercase();
        check_authority(&authority)?;
        if !path.split('/').all(is_name) {
            return Err("has other characters than letters, digits and -._ in its path");
        }
        Ok(Self { tls, authority, path: path.split('/').map(Into::into).collect(), region })
    }
}

/// Refuses malformed hosts, and the addresses of clouds' metadata services.
fn check_authority(authority: &str) -> Result<(), &'static str> {
    const INVALID: &str = "has an invalid host or port";
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => {
            port.parse::<u16>().map_err(|_| INVALID)?;
            host
        }
        _ => authority,
    };
    let host = host.trim_end_matches('.');
    let is_metadata = if let Some(v6) = host.strip_prefix('[').and_then(|v6| v6.strip_suffix(']')) {
        let address: Ipv6Addr = v6.parse().map_err(|_| INVALID)?;
        address.is_unicast_link_local()
            || address == EC2_METADATA
            || address.to_ipv4_mapped().is_some_and(|v4| v4.is_link_local())
    } else if host.rsplit('.').next().is_some_and(is_number) {
        // HTTP clients read such a host as an IPv4 address, in octal and hexadecimal too.
        host.parse::<Ipv4Addr>().map_err(|_| INVALID)?.is_link_local()
    } else if is_name(host) {
        host == "metadata.google.internal"
    } else {
        return Err(INVALID);
    };
    if is_metadata { Err("is a link-local or metadata address") } else { Ok(()) }
}

fn is_number(label: &str) -> bool {
    label.starts_with("0x") || label.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_name(text: &str) -> bool {
    !text.trim_matches('.').is_empty()
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_written_as_they_were_read() {
        for text in [
            "s3://s3.example.com/backups/site-1?region=eu-central-1",
            "s3+http://[::1]:9000/backups",
            "azure://account.blob.core.windows.net/backups",
            "azure+http://127.0.0.1:10000/account/backups",
            r"D:\copies",
            "disks:/media;/mnt/usb",
        ] {
            assert_eq!(text.parse::<TargetUrl>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn secrets_metadata_addresses_and_malformed_addresses_are_refused() {
        for text in [
            "",
            "disks:",
            "https://s3.example.com/backups",
            "s3://backups",
            "s3://key:hunter2@s3.example.com/backups",
            "azure://example.com/backups?sig=hunter2",
            "s3://s3.example.com/backups/../other",
            "s3://s3.example.com:http/backups",
            "s3+http://169.254.169.254/latest",
            "s3+http://0xa9fea9fe/latest",
            "s3+http://[fd00:ec2::254]/latest",
            "s3+http://[::ffff:169.254.169.254]:80/latest",
            "s3+http://Metadata.Google.Internal./latest",
        ] {
            let error = text.parse::<TargetUrl>().expect_err(text);
            assert!(!error.to_string().contains("hunter2"));
        }
    }
}
