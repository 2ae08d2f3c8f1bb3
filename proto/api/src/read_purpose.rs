//! Why a command reads recovery points. The audit log has one entry for all its reads.

use outrider_proto::ids::JobId;
use serde::{Deserialize, Serialize};

/// Carries a [`ReadPurpose`], form-encoded. A leader of the release before ignores a header, and
/// would refuse a key of the request.
pub const READ_PURPOSE_HEADER: &str = "x-outrider-read-purpose";
/// The most workloads that one entry names.
pub const MAX_ANNOUNCED_VMS: usize = 500;
const MAX_SUBJECT_CHARS: usize = 300;

/// What a client claims about its command. The leader adds an entry for each read that the claim
/// does not cover.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReadPurpose {
    /// Tells two runs of the same command apart. Empty for the pages of an HTTP request.
    pub command: String,
    pub action: ReadAction,
    /// The path or the pattern. May be empty.
    pub subject: String,
    /// The ids of the workloads, one in each line. Empty: that of the first point.
    pub vms: String,
    /// How many recovery points the command opens, if those are several.
    pub point_count: usize,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReadAction {
    ListFiles,
    SearchFiles,
    FileVersions,
    CompareFiles,
    GetFiles,
    DownloadFiles,
    Export,
    Verify,
    Copy,
    Serve,
    /// It only prepares another read. Any recent entry of the caller about the VM covers it.
    Incidental,
    #[default]
    #[serde(other)]
    Read,
}

impl ReadPurpose {
    pub fn new(action: ReadAction, subject: &str) -> Self {
        let subject = subject.chars().take(MAX_SUBJECT_CHARS).collect();

        Self { action, subject, ..Self::default() }
    }

    /// For one run of a command. The same command gets another entry when it is repeated.
    #[must_use]
    pub fn once(self) -> Self {
        Self { command: JobId::random().to_string(), ..self }
    }

    #[must_use]
    pub fn with_point_count(self, point_count: usize) -> Self {
        Self { point_count, ..self }
    }
}

impl ReadAction {
    /// The action in the audit log.
    pub fn words(self) -> &'static str {
        match self {
            Self::ListFiles => "list files",
            Self::SearchFiles => "search files",
            Self::FileVersions => "list file versions",
            Self::CompareFiles => "compare files",
            Self::GetFiles => "get files",
            Self::DownloadFiles => "download files",
            Self::Export => "export recovery point",
            Self::Verify => "verify recovery point",
            Self::Copy => "copy recovery point",
            Self::Serve => "serve recovery point",
            Self::Incidental | Self::Read => "read recovery point",
        }
    }
}
