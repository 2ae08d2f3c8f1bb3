//! The console's files, embedded in the program.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use axum::body::Body;
use axum::http::{HeaderValue, Method, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const SVG: &str = "image/svg+xml";

macro_rules! files {
    ($($place:literal, $kind:ident, $file:literal;)*) => {
        const FILES: &[(&str, &str, &[u8])] =
            &[$(($place, $kind, include_bytes!(concat!("assets/", $file))),)*];
    };
}

files! {
    "/", HTML, "index.html";
    "/assets/console.css", CSS, "console.css";
    "/assets/icon.svg", SVG, "icon.svg";
    "/assets/api.js", SCRIPT, "api.js";
    "/assets/charts.js", SCRIPT, "charts.js";
    "/assets/dom.js", SCRIPT, "dom.js";
    "/assets/filters.js", SCRIPT, "filters.js";
    "/assets/form.js", SCRIPT, "form.js";
    "/assets/format.js", SCRIPT, "format.js";
    "/assets/main.js", SCRIPT, "main.js";
    "/assets/parts.js", SCRIPT, "parts.js";
    "/assets/texts.js", SCRIPT, "texts.js";
    "/assets/texts/de.js", SCRIPT, "texts/de.js";
    "/assets/texts/en.js", SCRIPT, "texts/en.js";
    "/assets/texts/zh.js", SCRIPT, "texts/zh.js";
    "/assets/pages/alarms.js", SCRIPT, "pages/alarms.js";
    "/assets/pages/files.js", SCRIPT, "pages/files.js";
    "/assets/pages/group-form.js", SCRIPT, "pages/group-form.js";
    "/assets/pages/groups.js", SCRIPT, "pages/groups.js";
    "/assets/pages/jobs.js", SCRIPT, "pages/jobs.js";
    "/assets/pages/login.js", SCRIPT, "pages/login.js";
    "/assets/pages/overview.js", SCRIPT, "pages/overview.js";
    "/assets/pages/people.js", SCRIPT, "pages/people.js";
    "/assets/pages/report.js", SCRIPT, "pages/report.js";
    "/assets/pages/restore.js", SCRIPT, "pages/restore.js";
    "/assets/pages/storage.js", SCRIPT, "pages/storage.js";
    "/assets/pages/vms.js", SCRIPT, "pages/vms.js";
}

/// An embedded file, with the tag that identifies its version.
struct File {
    kind: &'static str,
    content: &'static [u8],
    tag: String,
}

fn files() -> &'static BTreeMap<&'static str, File> {
    static ALL: OnceLock<BTreeMap<&'static str, File>> = OnceLock::new();
    ALL.get_or_init(|| {
        let with_tag = |&(place, kind, content): &(&'static str, &'static str, &'static [u8])| {
            let tag = format!("\"{}\"", &blake3::hash(content).to_hex()[..16]);
            (place, File { kind, content, tag })
        };
        FILES.iter().map(with_tag).collect()
    })
}

/// Serves a file of the console.
pub(crate) fn get(request: &Request<Body>) -> Response {
    if request.method() != Method::GET && request.method() != Method::HEAD {
        return (StatusCode::METHOD_NOT_ALLOWED, "pages are only read\n").into_response();
    }
    let Some(file) = files().get(request.uri().path()) else {
        return (StatusCode::NOT_FOUND, "there is no such page; the console begins at /\n")
            .into_response();
    };
    let known = request.headers().get(header::IF_NONE_MATCH);
    let mut response = if known.is_some_and(|known| known.as_bytes() == file.tag.as_bytes()) {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        ([(header::CONTENT_TYPE, file.kind)], file.content).into_response()
    };
    // Browsers check the file each time, but download it again only after an upgrade.
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    if let Ok(tag) = HeaderValue::from_str(&file.tag) {
        headers.insert(header::ETAG, tag);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_language_has_the_same_texts() {
        let names = |language: &str| {
            let place = format!("/assets/texts/{language}.js");
            let text = std::str::from_utf8(files()[place.as_str()].content).expect("text");
            let entries = text.lines().filter_map(|line| line.strip_prefix("  ")?.split_once(": "));
            let names = entries.map(|(name, _)| name).filter(|name| !name.starts_with([' ', '/']));
            let names: Vec<String> = names.map(str::to_owned).collect();
            let different: std::collections::BTreeSet<String> = names.iter().cloned().collect();
            assert_eq!(different.len(), names.len(), "{language}: the later of two texts wins");
            different
        };
        assert!(names("en").len() > 100);
        for language in ["de", "zh"] {
            assert_eq!(names(language), names("en"), "{language}");
        }
    }

    #[test]
    fn the_first_load_is_small_and_each_file_that_a_script_names_is_there() {
        let size: usize = FILES.iter().map(|(_, _, content)| content.len()).sum();
        assert!(size < 200_000, "{size} bytes");
        for (place, _, content) in FILES.iter().filter(|(_, kind, _)| *kind == SCRIPT) {
            let text = std::str::from_utf8(content).expect("text");
            let folder = place.rsplit_once('/').map_or("", |(folder, _)| folder);
            for named in text.split("from \"").skip(1).filter_map(|rest| rest.split('"').next()) {
                let path = match named.strip_prefix("../") {
                    Some(above) => format!("/assets/{above}"),
                    None => format!("{folder}/{}", named.trim_start_matches("./")),
                };
                assert!(files().contains_key(path.as_str()), "{place} imports {named}");
            }
        }
    }
}
