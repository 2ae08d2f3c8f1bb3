//! Object paths: `\\SERVER\namespace:Class.Key="value"`, or only the part after the colon.

/// The server and namespace of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scope {
    /// The machine's name in WMI's spelling, or "." while it is unknown.
    pub server: String,
    /// The namespace without server.
    pub namespace: String,
}

/// Removes server and namespace from a path if they equal those of `scope`. Returns other paths
/// unchanged.
#[must_use]
pub fn relative<'a>(path: &'a str, scope: &Scope) -> &'a str {
    let Some((server, rest)) = path.strip_prefix(r"\\").and_then(|p| p.split_once('\\')) else {
        return path;
    };
    let Some((namespace, object)) = rest.split_once(':') else { return path };
    let own = server == "." || scope.server == "." || server.eq_ignore_ascii_case(&scope.server);
    if own && namespace.eq_ignore_ascii_case(&scope.namespace) { object } else { path }
}

/// Adds server and namespace to a path that has none.
#[must_use]
pub fn absolute(path: &str, scope: &Scope) -> String {
    if path.starts_with(r"\\") {
        return path.to_owned();
    }
    format!(r"\\{}\{}:{path}", scope.server, scope.namespace)
}

/// The class in a path, or in a bare class name.
#[must_use]
pub fn class_of(path: &str) -> &str {
    let object = match path.strip_prefix(r"\\") {
        Some(rest) => rest.split_once(':').map_or(path, |(_, object)| object),
        None => path,
    };
    object.split(['.', '=']).next().unwrap_or(object)
}

/// The query for the objects associated with an object. An empty class name matches any class.
#[must_use]
pub fn associators(path: &str, assoc_class: &str, result_class: &str) -> String {
    let mut conditions = Vec::new();
    if !assoc_class.is_empty() {
        conditions.push(format!("AssocClass = {assoc_class}"));
    }
    if !result_class.is_empty() {
        conditions.push(format!("ResultClass = {result_class}"));
    }
    let filter = if conditions.is_empty() {
        String::new()
    } else {
        format!(" WHERE {}", conditions.join(" "))
    };
    format!("ASSOCIATORS OF {{{path}}}{filter}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_taken_apart_and_put_together() {
        let scope = Scope { server: "H".into(), namespace: r"root\v2".into() };
        assert_eq!(relative(r#"\\h\ROOT\V2:A.B="c:d""#, &scope), r#"A.B="c:d""#);
        assert_eq!(relative(r#"\\other\root\v2:A.B="c""#, &scope), r#"\\other\root\v2:A.B="c""#);
        assert_eq!(relative("A.B=1", &scope), "A.B=1");
        assert_eq!(relative(r"\\", &scope), r"\\");
        assert_eq!(absolute("A.B=1", &scope), r"\\H\root\v2:A.B=1");
        assert_eq!(absolute(r"\\x\y:A", &scope), r"\\x\y:A");
        assert_eq!(
            associators("A=1", "L", "B"),
            "ASSOCIATORS OF {A=1} WHERE AssocClass = L ResultClass = B"
        );
        assert_eq!(associators("A=1", "", ""), "ASSOCIATORS OF {A=1}");
        for path in ["A", "A=@", r#"A.B="x.y""#, r"\\h\root\v2:A.B=1"] {
            assert_eq!(class_of(path), "A", "{path}");
        }
    }
}
