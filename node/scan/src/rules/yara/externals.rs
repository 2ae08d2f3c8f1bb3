//! The external variables that public rule sets expect from a scanner.

use boreal::compiler::ExternalValue;
use outrider_proto::scan::GuestPath;

use super::conditions::RuleTraits;

/// Replaces the keyword `filesize`, which the library leaves undefined for a file in parts.
pub(super) const FILE_SIZE: &str = "_outrider_filesize";

/// The values of `filetype`, by the first bytes of a file.
const FILE_TYPES: [(&[u8], &str); 14] = [
    (b"MZ", "EXE"),
    (b"\x7fELF", "ELF"),
    (b"PK\x03\x04", "ZIP"),
    (b"Rar!", "RAR"),
    (b"%PDF", "PDF"),
    (b"{\\rt", "RTF"),
    (b"MDMP", "MDMP"),
    (b"<?php", "PHP"),
    (b"\xff\xd8\xff", "JPEG"),
    (b"\x89PNG", "PNG"),
    (b"GIF8", "GIF"),
    (b"L\0\0\0\x01\x14\x02\0", "LNK"),
    (b"regf", "REG"),
    (b"ElfFile", "EVTX"),
];

/// What rules can know of a file without a search of its content.
#[derive(Default)]
pub(crate) struct FileContext<'a> {
    /// `None` if no rule asks for it.
    pub(crate) path: Option<&'a GuestPath>,
    pub(crate) size: u64,
    /// Its first bytes, or all.
    pub(crate) head: &'a [u8],
}

#[derive(Clone, Copy)]
pub(super) enum External {
    Size,
    Name,
    Path,
    Extension,
    Type,
    /// Always empty: accounts have no names outside the guest.
    Owner,
}

impl External {
    /// A rule with the name of a variable hides it.
    pub(super) fn used_by(rules: &[RuleTraits]) -> Vec<Self> {
        let is_used = |external: &Self| {
            rules.iter().any(|rule| rule.identifiers.contains(external.name()))
                && rules.iter().all(|rule| rule.name != external.name())
        };
        let optional = [Self::Name, Self::Path, Self::Extension, Self::Type, Self::Owner];

        optional.into_iter().filter(is_used).chain([Self::Size]).collect()
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Size => FILE_SIZE,
            Self::Name => "filename",
            Self::Path => "filepath",
            Self::Extension => "extension",
            Self::Type => "filetype",
            Self::Owner => "owner",
        }
    }

    pub(super) fn is_of_path(self) -> bool {
        matches!(self, Self::Name | Self::Path | Self::Extension)
    }

    pub(super) fn value(self, file: &FileContext) -> ExternalValue {
        let name = || file.path.and_then(|path| path.path.rsplit('/').next()).unwrap_or_default();

        match self {
            Self::Size => i64::try_from(file.size).unwrap_or(i64::MAX).into(),
            Self::Name => name().into(),
            Self::Path => file.path.map_or("", |path| &path.display).into(),
            Self::Extension => {
                let name = name();
                name.rfind('.').map_or("", |dot| &name[dot..]).to_lowercase().into()
            }
            Self::Type => {
                let known = FILE_TYPES.iter().find(|(magic, _)| file.head.starts_with(magic));
                known.map_or("UNKNOWN", |(_, name)| name).into()
            }
            Self::Owner => "".into(),
        }
    }
}
