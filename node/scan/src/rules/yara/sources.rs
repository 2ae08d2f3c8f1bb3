//! Prepares the texts of YARA files for the compiler. Each line keeps its number.

use std::ops::Range;

use boreal_parser::file::YaraFileComponent;
use boreal_parser::rule::{Rule, VariableDeclarationValue};
use outrider_proto::scan::{RuleError, RuleFile};

use super::conditions::{self, RuleTraits};
use super::{externals, hex_strings};
use crate::rules::{invalid, text_of};

/// As in YARA. It also ends a cycle.
const MAX_INCLUDE_DEPTH: usize = 16;

pub(super) struct Sources {
    /// In the order of the files. An `include` names the index of its file.
    pub(super) texts: Vec<String>,
    /// The files that no other one includes. Each is a namespace.
    pub(super) roots: Vec<usize>,
    pub(super) traits: Vec<RuleTraits>,
}

struct Include {
    file: usize,
    line: u64,
}

type Replacement = (Range<usize>, String);

impl Sources {
    pub(super) fn prepare(files: &[&RuleFile]) -> Result<Self, RuleError> {
        let mut texts = Vec::new();
        let mut traits = Vec::new();
        let mut includes = Vec::new();

        for file in files {
            let text = text_of(file);
            let parsed = boreal_parser::parse(text).map_err(|error| {
                let diagnostic = error.to_diagnostic();
                let offset = diagnostic.labels.first().map_or(0, |label| label.range.start);
                invalid(file, line_at(text, offset), diagnostic.message)
            })?;

            let mut replacements = Vec::new();
            let mut own_includes = Vec::new();
            for component in parsed.components {
                match component {
                    YaraFileComponent::Include(include) => {
                        let line = line_at(text, include.span.start);
                        let index = resolve(files, file, &include.path)
                            .map_err(|reason| invalid(file, line, reason))?;
                        own_includes.push(Include { file: index, line });
                        replacements.push((include.span, format!("include \"{index}\"")));
                    }
                    YaraFileComponent::Rule(rule) => {
                        replacements.extend(replacements_in(&rule));
                        traits.push(RuleTraits::of(&rule, text));
                    }
                    YaraFileComponent::Import(_) => {}
                }
            }
            texts.push(replace(text, replacements));
            includes.push(own_includes);
        }

        for index in 0..files.len() {
            check_depth(files, &includes, index, 0)?;
        }
        let is_included = |index| includes.iter().flatten().any(|include| include.file == index);
        let roots = (0..files.len()).filter(|index| !is_included(*index)).collect();
        Ok(Self { texts, roots, traits })
    }
}

pub(super) fn line_at(text: &str, offset: usize) -> u64 {
    let before = text.trim_end().bytes().take(offset);
    before.filter(|byte| *byte == b'\n').count() as u64 + 1
}

fn replacements_in(rule: &Rule) -> Vec<Replacement> {
    let sizes = conditions::file_size_spans(&rule.condition).into_iter();
    let mut replacements = Vec::from_iter(sizes.map(|span| (span, externals::FILE_SIZE.into())));

    for string in &rule.variables {
        if let VariableDeclarationValue::HexString(tokens) = &string.value
            && hex_strings::has_long_jumps(tokens)
        {
            let regex = hex_strings::as_regex(tokens);
            let modifier = if string.modifiers.private { "private" } else { "" };
            let declaration = format!("${} = {regex} {modifier}", string.name);
            replacements.push((string.span.clone(), declaration));
        }
    }
    replacements
}

fn replace(text: &str, mut replacements: Vec<Replacement>) -> String {
    replacements.sort_by_key(|(span, _)| span.start);

    let mut result = String::with_capacity(text.len());
    let mut done = 0;
    for (span, replacement) in replacements {
        result.push_str(&text[done..span.start]);
        result.push_str(&replacement);
        result.push(' ');
        done = span.end;
        result.extend(text[span].matches('\n'));
    }
    result + &text[done..]
}

/// Finds an included file by its path from the including one, or else by its name alone.
fn resolve(files: &[&RuleFile], including: &RuleFile, path: &str) -> Result<usize, String> {
    let beside = format!("{}/../{path}", including.name);
    let wanted = names_in(&beside);
    if let Some(index) = files.iter().position(|file| names_in(&file.name) == wanted) {
        return Ok(index);
    }

    let has_name = |index: &usize| names_in(&files[*index].name).last() == wanted.last();
    match Vec::from_iter((0..files.len()).filter(has_name))[..] {
        [index] => Ok(index),
        [] => Err(format!("it includes {path:?}, which is not among the files; add that file")),
        _ => Err(format!("it includes {path:?}, and several of the files have that name")),
    }
}

fn names_in(path: &str) -> Vec<&str> {
    let mut names = Vec::new();
    for name in path.split(['/', '\\']) {
        match name {
            "" | "." => {}
            ".." if names.last().is_some_and(|last| *last != "..") => _ = names.pop(),
            _ => names.push(name),
        }
    }
    names
}

fn check_depth(
    files: &[&RuleFile],
    includes: &[Vec<Include>],
    index: usize,
    depth: usize,
) -> Result<(), RuleError> {
    for include in &includes[index] {
        if depth == MAX_INCLUDE_DEPTH {
            let reason = format!("the includes form a cycle, or have more than {depth} levels");
            return Err(invalid(files[index], include.line, reason));
        }
        check_depth(files, includes, include.file, depth + 1)?;
    }
    Ok(())
}
