//! The console's files and the manual, embedded in the program.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::LazyLock;

use axum::body::Body;
use axum::http::{HeaderValue, Method, Request, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};

/// The URL path and the gzip-compressed content of each file, from `build.rs`.
const EMBEDDED: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/assets.rs"));

/// The URL path of the manual's contents.
const MANUAL: &str = "/manual/";

/// The files by their URL paths.
static ASSETS: LazyLock<BTreeMap<String, Asset>> = LazyLock::new(|| {
    let entry = |&(name, gzip): &(&str, &'static [u8])| {
        let path = if name == "/assets/index.html" { "/" } else { name }.to_owned();
        let media_type = match name.rsplit('.').next() {
            Some("html" | MANUAL) => "text/html; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("js") => "text/javascript; charset=utf-8",
            Some("png") => "image/png",
            Some("svg") => "image/svg+xml",
            _ => "application/octet-stream",
        };
        // Weak, because both encodings share it.
        let etag = format!("W/\"{}\"", &blake3::hash(gzip).to_hex()[..16]);
        (path, Asset { media_type, gzip, etag })
    };
    EMBEDDED.iter().map(entry).collect()
});

struct Asset {
    media_type: &'static str,
    gzip: &'static [u8],
    etag: String,
}

impl Asset {
    fn content(&self) -> Vec<u8> {
        let mut content = Vec::new();
        let read = flate2::read::GzDecoder::new(self.gzip).read_to_end(&mut content);
        read.expect("the build compressed it");
        content
    }
}

/// Serves a file of the console.
pub(crate) fn get(request: &Request<Body>) -> Response {
    if request.method() != Method::GET && request.method() != Method::HEAD {
        return (StatusCode::METHOD_NOT_ALLOWED, "pages are read-only\n").into_response();
    }
    if request.uri().path() == MANUAL.trim_end_matches('/') {
        return Redirect::permanent(MANUAL).into_response();
    }
    let Some(asset) = ASSETS.get(request.uri().path()) else {
        return (StatusCode::NOT_FOUND, "there is no such page; the console begins at /\n")
            .into_response();
    };
    let sent = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
    let accepted = sent(header::ACCEPT_ENCODING).unwrap_or_default();
    let media_type = [(header::CONTENT_TYPE, asset.media_type)];
    let mut response = if sent(header::IF_NONE_MATCH) == Some(&asset.etag) {
        StatusCode::NOT_MODIFIED.into_response()
    } else if accepted.split(',').any(|encoding| encoding.trim() == "gzip") {
        (media_type, [(header::CONTENT_ENCODING, "gzip")], asset.gzip).into_response()
    } else {
        (media_type, asset.content()).into_response()
    };
    // Browsers check the file each time, but download it again only after an upgrade.
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
    if let Ok(etag) = HeaderValue::from_str(&asset.etag) {
        headers.insert(header::ETAG, etag);
    }
    response
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    impl Asset {
        fn text(&self) -> String {
            String::from_utf8(self.content()).expect("a text")
        }
    }

    /// The string literals that directly follow `opening` in a script.
    fn literals<'a>(script: &'a str, opening: &'a str) -> impl Iterator<Item = &'a str> {
        script.match_indices(opening).filter_map(move |(at, _)| {
            let in_word = script[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_');
            script[at + opening.len()..].split('"').next().filter(|_| !in_word)
        })
    }

    fn resolve(importer: &str, relative: &str) -> String {
        let base = url::Url::parse("https://console.example").expect("a URL");
        base.join(importer).and_then(|url| url.join(relative)).expect("a URL").path().to_owned()
    }

    /// A script and all that it imports statically.
    fn with_imports(path: &str) -> BTreeSet<String> {
        let (mut found, mut queue) = (BTreeSet::new(), vec![path.to_owned()]);
        while let Some(next) = queue.pop() {
            let script = ASSETS.get(&next).unwrap_or_else(|| panic!("{path} needs {next}")).text();
            let imports = literals(&script, "from \".").chain(literals(&script, "import \"."));
            let imports: Vec<_> = imports.map(|rest| resolve(&next, &format!(".{rest}"))).collect();
            if found.insert(next) {
                queue.extend(imports);
            }
        }
        found
    }

    /// The names and translations in a file of `texts/`.
    fn texts(path: &str) -> Vec<(String, [String; 3])> {
        let script =
            if path.starts_with("/assets/texts/") { ASSETS[path].text() } else { String::new() };
        // The formatter wraps long entries.
        let script = script.replace("\n    ", "").replace(",\n  ]", "]");
        let entries = script.lines().filter_map(|line| line.strip_prefix("  "));
        let parse = |entry: &str| {
            let (name, translations) = entry.split_once(": ")?;
            let translations = serde_json::from_str(translations.strip_suffix(',')?).ok()?;
            Some((name.trim_matches('"').to_owned(), translations))
        };
        let entries = entries.filter(|entry| !entry.starts_with("//"));
        entries.map(|entry| parse(entry).unwrap_or_else(|| panic!("{path}: {entry}"))).collect()
    }

    #[test]
    fn each_text_is_defined_once_in_three_languages_with_the_same_values() {
        let values = |text: &str| -> BTreeSet<String> {
            let names = text.split('{').skip(1).filter_map(|rest| rest.split(['}', '|']).next());
            names.map(str::to_owned).collect()
        };
        let mut names = BTreeSet::new();
        for (name, [english, german, chinese]) in ASSETS.keys().flat_map(|path| texts(path)) {
            assert_eq!(values(&german), values(&english), "{name}");
            assert_eq!(values(&chinese), values(&english), "{name}");
            assert!(names.insert(name.clone()), "{name} is defined twice");
        }
        assert!(names.len() > 100);
    }

    #[test]
    fn each_script_imports_the_texts_that_it_shows() {
        let mut missing = Vec::new();
        for (path, asset) in ASSETS.iter().filter(|(_, asset)| asset.media_type.contains("script"))
        {
            let loaded = with_imports(path).into_iter().chain(with_imports("/assets/main.js"));
            let known: BTreeSet<_> =
                loaded.flat_map(|path| texts(&path)).map(|text| text.0).collect();
            let script = asset.text();
            let unknown = literals(&script, "t(\"").filter(|name| !known.contains(*name));
            missing.extend(unknown.map(|name| format!("{path}: {name}")));
        }
        assert_eq!(missing, Vec::<String>::new());
    }

    #[test]
    fn each_remedy_has_a_button_or_a_link() {
        let schema = <outrider_api::Remedy as utoipa::PartialSchema>::schema();
        let schema = serde_json::to_value(schema).expect("JSON");
        let variants = schema["oneOf"].as_array().expect("an enum");
        let actions = variants.iter().map(|it| it["properties"]["action"]["enum"][0].as_str());

        let script = ASSETS["/assets/remedies.js"].text();
        let entries = script.lines().filter_map(|line| line.split_once(": [\""));
        let known = BTreeSet::from_iter(entries.map(|(action, _)| Some(action.trim())));
        assert_eq!(known, BTreeSet::from_iter(actions));
    }

    #[test]
    fn each_link_into_the_manual_leads_to_a_page_and_a_place_on_it() {
        let mut links = BTreeSet::new();
        for (path, asset) in ASSETS.iter().filter(|(_, asset)| asset.media_type.contains("html")) {
            let page = asset.text();
            let targets = literals(&page, "href=\"").chain(literals(&page, "src=\""));
            for target in targets.filter(|target| !target.contains("://")) {
                let fragment = target.find('#').map_or("", |at| &target[at..]);
                links.insert(resolve(path, target) + fragment);
            }
        }

        let routes = ASSETS["/assets/routes.js"].text();
        let help_pages: Vec<_> = literals(&routes, "help: \"").collect();
        assert_eq!(help_pages.len(), literals(&routes, "from: \"").count());
        links.extend(help_pages.iter().map(|page| {
            let (name, fragment) = page.split_at(page.find('#').unwrap_or(page.len()));
            format!("{MANUAL}{name}.html{fragment}")
        }));
        let codes = outrider_proto::error_code::ALL.iter();
        links.extend(codes.map(|error| format!("{MANUAL}reference/errors.html#{}", error.code)));

        links.retain(|link| match link.split_once('#') {
            Some((path, id)) => {
                !ASSETS.get(path).is_some_and(|page| page.text().contains(&format!("id=\"{id}\"")))
            }
            None => !ASSETS.contains_key(link) && !link.starts_with("/api/"),
        });
        assert_eq!(links, BTreeSet::new());
    }

    #[test]
    fn the_first_load_of_each_page_is_below_300_kb_even_uncompressed() {
        let routes = ASSETS["/assets/routes.js"].text();
        let pages: Vec<_> = literals(&routes, "from: \"").collect();
        assert!(pages.len() > 10);
        for page in pages {
            let mut loaded = with_imports(&format!("/assets/pages/{page}.js"));
            loaded.extend(with_imports("/assets/main.js"));
            let is_shared = |path: &&String| !path.contains(".js") && !path.contains("manual");
            loaded.extend(ASSETS.keys().filter(is_shared).cloned());
            let size: usize = loaded.iter().map(|path| ASSETS[path].text().len()).sum();
            assert!(size < 300_000, "{page}: {size} bytes");
        }
    }
}
