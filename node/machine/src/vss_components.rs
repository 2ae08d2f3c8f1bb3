//! Selects the components of a VSS writer that lie on the backed-up volumes. Pure.
//!
//! VSS has two rules. A selectable component brings along everything below its logical path. A
//! component that is neither selectable nor below a selectable one is required whenever its writer
//! takes part.

use roxmltree::{Document, Node};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WriterComponent {
    pub(crate) logical_path: String,
    pub(crate) name: String,
    pub(crate) is_database: bool,
    is_selectable: bool,
    /// Logical path and name in lower case, with a backslash at the end.
    key: String,
    has_files_inside: bool,
    /// One of its folders on a volume that is not backed up.
    folder_outside: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SelectionError {
    #[error("its metadata is invalid ({0}); restart its service")]
    Metadata(#[from] roxmltree::Error),
    #[error("{component:?} also needs {folder}; add that volume to `[machine] volumes`")]
    Split { component: String, folder: String },
}

/// The components to add, from a writer's metadata document; none if it has no part in the backup.
pub(crate) fn select(
    metadata: &str,
    mut is_backed_up: impl FnMut(&str) -> bool,
) -> Result<Vec<WriterComponent>, SelectionError> {
    let document = Document::parse(metadata.trim_end_matches('\0'))?;
    let all: Vec<_> =
        document.descendants().filter_map(|node| component(node, &mut is_backed_up)).collect();
    let family = |top| all.iter().filter(move |it| it.comes_with(top));
    let outside = |top| family(top).find_map(|it| it.folder_outside.as_ref());
    let is_required =
        |one: &WriterComponent| !all.iter().any(|top| top.is_selectable && one.comes_with(top));
    let obstacle = all.iter().filter(|it| is_required(it)).find_map(outside);
    let is_wanted = |it| outside(it).is_none() && family(it).any(|member| member.has_files_inside);
    let usable: Vec<_> = all
        .iter()
        .filter(|it| obstacle.is_none() && (is_required(it) || it.is_selectable && is_wanted(it)))
        .collect();

    // Writers of Windows itself list boot partitions, and the programs on all volumes.
    let usage = document.descendants().find_map(|node| node.attribute("usage"));
    let is_system = matches!(usage, Some("BOOTABLE_SYSTEM_STATE" | "SYSTEM_SERVICE"));
    let mut data = all.iter().filter(|it| it.has_files_inside && (it.is_database || !is_system));
    if let Some(split) = data.find(|it| !usable.iter().any(|top| it.comes_with(top))) {
        let folder =
            obstacle.or_else(|| all.iter().filter(|it| split.comes_with(it)).find_map(outside));
        let (component, folder) = (split.name.clone(), folder.cloned().unwrap_or_default());
        return Err(SelectionError::Split { component, folder });
    }
    if !usable.iter().any(|it| is_wanted(it)) {
        return Ok(Vec::new());
    }
    let is_implied =
        |it: &WriterComponent| usable.iter().any(|top| *top != it && it.comes_with(top));
    Ok(usable.iter().copied().filter(|it| !is_implied(it)).cloned().collect())
}

impl WriterComponent {
    /// Whether adding `top` includes this one.
    fn comes_with(&self, top: &Self) -> bool {
        let is_below = self.key.len() > top.key.len() && self.key.starts_with(&top.key);
        self == top || top.is_selectable && is_below
    }
}

fn component(
    node: Node<'_, '_>,
    is_backed_up: &mut impl FnMut(&str) -> bool,
) -> Option<WriterComponent> {
    let kind =
        Some(node.tag_name().name()).filter(|it| matches!(*it, "DATABASE" | "FILE_GROUP"))?;
    let (name, logical_path) =
        (node.attribute("componentName")?, node.attribute("logicalPath").unwrap_or_default());
    let folders = node.children().filter_map(|files| files.attribute("path")).map(expand);
    let (inside, mut outside): (Vec<_>, Vec<_>) =
        folders.filter(|it| !it.is_empty()).partition(|it| is_backed_up(it));
    let parts = logical_path.split('\\').chain([name]).filter(|part| !part.is_empty());
    Some(WriterComponent {
        logical_path: logical_path.to_owned(),
        name: name.to_owned(),
        is_database: kind == "DATABASE",
        is_selectable: node.attribute("selectable") == Some("yes"),
        key: parts.map(|part| part.to_lowercase() + "\\").collect(),
        has_files_inside: !inside.is_empty(),
        folder_outside: outside.pop(),
    })
}

/// Replaces a variable at the start, such as `%SystemRoot%`.
fn expand(folder: &str) -> String {
    let variable = folder.strip_prefix('%').and_then(|rest| rest.split_once('%'));
    let expanded = variable.and_then(|(name, rest)| Some(std::env::var(name).ok()? + rest));
    expanded.unwrap_or_else(|| folder.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each component is `LOGICAL_PATH,NAME,SELECTABLE,DRIVES`. Only `D:` is backed up.
    fn selected(usage: &str, kind: &str, components: &str) -> String {
        let mut xml = format!(
            r#"<WRITER_METADATA xmlns="x-schema:#VssWriterMetadataInfo">
            <IDENTIFICATION usage="{usage}"/><BACKUP_LOCATIONS>"#
        );
        for component in components.split(' ') {
            let [path, name, yes, drives] = Vec::from_iter(component.split(','))[..] else {
                panic!("{component}")
            };
            xml +=
                &format!("<{kind} logicalPath='{path}' componentName='{name}' selectable='{yes}'>");
            xml.extend(drives.chars().map(|drive| format!("<FILE_LIST path='{drive}:'/>")));
            xml += &format!("</{kind}>");
        }
        match select(&(xml + "</BACKUP_LOCATIONS></WRITER_METADATA>\0"), |it| it == "D:") {
            Ok(all) => Vec::from_iter(all.into_iter().map(|it| it.name)).join(" "),
            Err(SelectionError::Split { component, folder }) => {
                format!("{component} lacks {folder}")
            }
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn whole_components_on_the_volumes_are_selected_and_split_ones_are_named() {
        for (components, expected) in [
            ("SQL,master,yes,C SQL,shop,yes,DD SQL,shop2,yes,D", "shop shop2"),
            ("SQL,master,yes,C ,settings,no,", ""),
            ("SQL,shop,yes,DL", "shop lacks L:"),
            (r"Mail,box,yes, mail\Box,file,no,D Mail\box\,logs,yes,D", "box"),
            (r"Mail,box,yes, Mail\box,file,no,D Mail\box,logs,no,L", "file lacks L:"),
            (",all,yes, all,a,yes,D all,b,yes,C", "a"),
            (",base,no, base,a,yes,D base,b,no,D", "base a b"),
            (",base,no,C ,a,yes,D", "a lacks C:"),
        ] {
            assert_eq!(selected("USER_DATA", "FILE_GROUP", components), expected, "{components}");
        }
    }

    #[test]
    fn of_windows_itself_only_a_split_database_is_an_error() {
        assert_eq!(selected("BOOTABLE_SYSTEM_STATE", "FILE_GROUP", ",files,no,CD"), "");
        assert_eq!(selected("BOOTABLE_SYSTEM_STATE", "DATABASE", ",ntds,no,CD"), "ntds lacks C:");
    }
}
