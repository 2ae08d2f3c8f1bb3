//! The definitions of the WMI classes, as real hosts have them (`schema/classes.txt`).

mod enforce;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::LazyLock;

pub(crate) use enforce::{check_request, complete, definition, finish_method};

static CLASSES: LazyLock<HashMap<String, Class>> =
    LazyLock::new(|| parse(include_str!("schema/classes.txt")));

/// A class with its inherited members.
#[derive(Debug, Default)]
pub(crate) struct Class {
    pub(crate) name: &'static str,
    namespace: &'static str,
    bases: Vec<&'static str>,
    properties: Vec<Member>,
    methods: Vec<Method>,
    /// The classes at the two ends of an association.
    ends: Option<[&'static str; 2]>,
}

/// A property or parameter.
#[derive(Debug)]
struct Member {
    name: &'static str,
    /// A CIM type, `enum` or a class; `[]` follows for an array.
    kind: &'static str,
}

#[derive(Debug)]
struct Method {
    name: &'static str,
    /// Whether it is called on the class.
    is_static: bool,
    returns: &'static str,
    inputs: Vec<Member>,
    outputs: Vec<Member>,
}

pub(crate) fn class(name: &str) -> Option<&'static Class> {
    CLASSES.get(&name.to_ascii_lowercase())
}

/// Whether `name` is `base` or derives from it.
pub(crate) fn is_a(name: &str, base: &str) -> bool {
    name.eq_ignore_ascii_case(base)
        || class(name).is_some_and(|c| c.bases.iter().any(|b| b.eq_ignore_ascii_case(base)))
}

/// The classes of a namespace that are `base` or derive from it, by name.
pub(crate) fn derived(namespace: &str, base: &str) -> Vec<&'static Class> {
    static BY_BASE: LazyLock<HashMap<String, Vec<&Class>>> = LazyLock::new(|| {
        let mut index = HashMap::<_, Vec<_>>::new();
        for class in CLASSES.values() {
            for base in class.bases.iter().chain([&class.name]) {
                index.entry(base.to_ascii_lowercase()).or_default().push(class);
            }
        }
        index
    });
    let mut found = BY_BASE.get(&base.to_ascii_lowercase()).cloned().unwrap_or_default();
    found.retain(|c| c.namespace.eq_ignore_ascii_case(namespace));
    found.sort_by_key(|c| c.name);
    found
}

/// Whether an association can lead from an instance of one class to one of another.
pub(crate) fn connects(association: &str, from: &str, to: &str) -> bool {
    let ends = class(association).and_then(|c| c.ends);
    ends.is_some_and(|[a, b]| is_a(from, a) && is_a(to, b) || is_a(from, b) && is_a(to, a))
}

fn find<'a>(members: &'a [Member], name: &str) -> Option<&'a Member> {
    members.iter().find(|member| member.name.eq_ignore_ascii_case(name))
}

impl Class {
    fn method(&self, name: &str) -> Option<&Method> {
        self.methods.iter().find(|method| method.name.eq_ignore_ascii_case(name))
    }
}

fn parse(text: &'static str) -> HashMap<String, Class> {
    let member = |word: &&'static str| {
        let (name, kind) = word.split_once(':').expect("a member is written as NAME:TYPE");
        Member { name, kind }
    };
    let (mut classes, mut namespace) = (Vec::<Class>::new(), "");
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<&'static str> = line.split_whitespace().collect();
        match (words.as_slice(), classes.last_mut()) {
            ([], _) => {}
            (["namespace", name], _) => namespace = name,
            (["class", name, bases @ ..], _) => {
                classes.push(Class { name, namespace, bases: bases.to_vec(), ..Class::default() });
            }
            (["association", name, a, b], _) => {
                classes.push(Class { name, namespace, ends: Some([a, b]), ..Class::default() });
            }
            (["has", members @ ..], Some(class)) => {
                class.properties.extend(members.iter().map(member));
            }
            ([keyword @ ("method" | "static"), name, returns, rest @ ..], Some(class)) => {
                let mut sides =
                    rest.split(|word| *word == "->").map(|side| side.iter().map(member).collect());
                let (inputs, outputs) =
                    (sides.next().unwrap_or_default(), sides.next().unwrap_or_default());
                class.methods.push(Method {
                    name,
                    is_static: *keyword == "static",
                    returns,
                    inputs,
                    outputs,
                });
            }
            _ => unreachable!("the schema is part of the program, and has the line {line:?}"),
        }
    }
    classes.into_iter().map(|class| (class.name.to_ascii_lowercase(), class)).collect()
}
