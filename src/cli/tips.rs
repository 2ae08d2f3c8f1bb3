//! Keeps clap's tips to likely misspellings. Its own measure is loose, and would propose
//! `--replace` for `--plan`, or `remove` for `preview`.

use clap::error::{ContextKind, ContextValue};
use outrider_process::config::nearest;

/// The unknown word of an error, and the tip for it.
const KINDS: [(ContextKind, ContextKind); 2] = [
    (ContextKind::InvalidArg, ContextKind::SuggestedArg),
    (ContextKind::InvalidSubcommand, ContextKind::SuggestedSubcommand),
];

pub(super) fn without_unlikely_tips(mut error: clap::Error) -> clap::Error {
    for (word_kind, tip_kind) in KINDS {
        let Some(typed) = error.get(word_kind).map(ToString::to_string) else { continue };
        let is_likely = |name: &String| is_misspelling(&typed, name);

        let tip = match error.remove(tip_kind) {
            Some(ContextValue::String(name)) if is_likely(&name) => ContextValue::String(name),
            Some(ContextValue::Strings(names)) if names.iter().any(is_likely) => {
                ContextValue::Strings(names.into_iter().filter(is_likely).collect())
            }
            _ => continue,
        };
        error.insert(tip_kind, tip);
    }
    error
}

fn is_misspelling(typed: &str, name: &str) -> bool {
    let typed = typed.trim_start_matches('-');
    let name = name.trim_start_matches('-');

    name.contains(typed) || typed.contains(name) || nearest(typed, &[name.to_owned()]).is_some()
}

#[cfg(test)]
mod tests {
    use crate::cli::spellings;

    fn error_of(line: &str) -> String {
        let words = Vec::from_iter(line.split(' ').map(Into::into));
        spellings::parse(&words).map(drop).expect_err("it is refused").to_string()
    }

    #[test]
    fn only_a_misspelling_gets_a_tip() {
        assert!(error_of("outrider restore --vm a --overwite").contains("'--overwrite'"));
        assert!(error_of("outrider restore --vm a --dry").contains("'--dry-run'"));
        assert!(error_of("outrider group remvoe g").contains("'remove'"));

        for line in ["restore --vm a --plan", "restore --vm a --folder /x", "group preview g"] {
            let error = error_of(&format!("outrider {line}"));
            assert!(!error.contains("similar"), "{error}");
        }
    }
}
