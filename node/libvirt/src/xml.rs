//! Reads XML, and changes parts of it while every other byte stays as it is. Pure.

use std::ops::Range;

use roxmltree::Node;

/// The child elements with this name.
pub(crate) fn children<'a, 'i>(
    node: Node<'a, 'i>,
    name: &'static str,
) -> impl Iterator<Item = Node<'a, 'i>> {
    node.children().filter(move |child| child.has_tag_name(name))
}

pub(crate) fn child<'a, 'i>(node: Node<'a, 'i>, name: &'static str) -> Option<Node<'a, 'i>> {
    children(node, name).next()
}

/// An attribute of the first child element with this name.
pub(crate) fn child_attribute<'a>(
    node: Node<'a, '_>,
    name: &'static str,
    attribute: &str,
) -> Option<&'a str> {
    child(node, name)?.attribute(attribute)
}

pub(crate) fn child_text<'a>(node: Node<'a, '_>, name: &'static str) -> Option<&'a str> {
    child(node, name)?.text()
}

/// Escapes text for an element or an attribute. Drops characters that XML cannot hold.
pub(crate) fn escape(text: impl std::fmt::Display) -> String {
    let mut escaped = String::new();
    for c in text.to_string().chars() {
        match c {
            '<' | '>' | '&' | '\'' | '"' | '\t' | '\n' | '\r' => {
                escaped.push_str(&format!("&#{};", u32::from(c)));
            }
            '\0'..'\x20' | '\u{fffe}' | '\u{ffff}' => {}
            _ => escaped.push(c),
        }
    }
    escaped
}

/// Changes to a document. One inside a part that is replaced has no effect.
#[derive(Debug, Default)]
pub(crate) struct XmlEdits(Vec<(Range<usize>, String)>);

impl XmlEdits {
    pub(crate) fn replace(&mut self, node: Node<'_, '_>, xml: String) {
        self.0.push((node.range(), xml));
    }

    pub(crate) fn remove(&mut self, node: Node<'_, '_>) {
        self.replace(node, String::new());
    }

    /// Adds a last child to an element that has an end tag.
    pub(crate) fn append(&mut self, parent: Node<'_, '_>, xml: String) {
        let end = parent.last_child().map_or(parent.range().end, |last| last.range().end);
        self.0.push((end..end, xml));
    }

    pub(crate) fn set_attribute(
        &mut self,
        node: Node<'_, '_>,
        name: &str,
        value: impl std::fmt::Display,
    ) {
        let text = format!("{name}='{}'", escape(value));
        self.0.push(match node.attribute_node(name) {
            Some(old) => (old.range(), text),
            None => {
                let after_name = node.range().start + 1 + node.tag_name().name().len();
                (after_name..after_name, format!(" {text}"))
            }
        });
    }

    pub(crate) fn remove_attribute(&mut self, node: Node<'_, '_>, name: &str) {
        self.0.extend(node.attribute_node(name).map(|old| (old.range(), String::new())));
    }

    /// Applies the changes to the text that the nodes were parsed from.
    pub(crate) fn apply(mut self, original: &str) -> String {
        self.0.sort_by_key(|(range, _)| (range.start, !range.is_empty()));
        let (mut changed, mut copied) = (String::new(), 0);
        for (range, text) in self.0 {
            if range.start >= copied {
                changed.push_str(&original[copied..range.start]);
                changed.push_str(&text);
                copied = range.end;
            }
        }
        changed + &original[copied..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_keep_the_rest_and_user_text_stays_text() {
        let text = "<a xmlns:q='u'><b x=\"1\"><c/></b><d y='2'/><q:e/></a>";
        let document = roxmltree::Document::parse(text).expect("XML");
        let node = |name| document.descendants().find(|n| n.has_tag_name(name)).expect("a node");
        let mut edits = XmlEdits::default();
        edits.set_attribute(node("c"), "lost", 1);
        edits.remove(node("b"));
        edits.set_attribute(node("d"), "y", "'/><evil a=\"&\u{1}");
        edits.set_attribute(node("d"), "z", 3);
        assert_eq!(
            edits.apply(text),
            "<a xmlns:q='u'><d z='3' y='&#39;/&#62;&#60;evil a=&#34;&#38;'/><q:e/></a>"
        );
    }
}
