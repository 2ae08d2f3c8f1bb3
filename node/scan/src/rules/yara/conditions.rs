//! What the syntax of a rule says about it: what it uses, and which files it cannot match.
//!
//! In a file that is scanned in overlapping parts, strings, offsets, integers and hashes are as in
//! the whole file. Counts, anchors, long jumps, statistics and the headers of programs are not. A
//! rule that uses them still has a certain result if another part of its condition rules it out.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::Range;

use boreal_parser::expression::{
    Expression, ExpressionKind as Kind, ForIterator, ForSelection, Identifier,
    IdentifierOperationType, ReadIntegerType,
};
use boreal_parser::rule::{Rule, VariableDeclaration, VariableDeclarationValue};

use super::{FileContext, hex_strings};

/// The modules that parse a program, and the first bytes of what they accept.
const PROGRAM_MODULES: [&str; 5] = ["pe", "dotnet", "elf", "macho", "dex"];
const PROGRAM_MAGICS: [&[u8]; 7] = [
    b"MZ",
    b"\x7fELF",
    b"dex\n",
    b"\xca\xfe\xba",
    b"\xfe\xed\xfa",
    b"\xce\xfa\xed\xfe",
    b"\xcf\xfa\xed\xfe",
];

pub(super) struct RuleTraits {
    pub(super) name: String,
    /// Not private.
    pub(super) is_reported: bool,
    /// The modules, variables and rules that its condition names.
    pub(super) identifiers: BTreeSet<String>,
    needs_whole_file: bool,
    needs_whole_program: bool,
    /// A scan in parts tells whether any of its strings occurs.
    shows_strings: bool,
    requirement: Requirement,
}

/// Holds for each file that a condition matches.
enum Requirement {
    All(Vec<Requirement>),
    Any(Vec<Requirement>),
    /// The size is this limit, or on that side of it.
    Size {
        limit: i64,
        side: Ordering,
    },
    Bytes {
        offset: usize,
        bytes: Vec<u8>,
    },
    /// One of the rule's strings occurs.
    String,
    Nothing,
}

impl RuleTraits {
    pub(super) fn of(rule: &Rule, text: &str) -> Self {
        let mut identifiers = BTreeSet::new();
        let mut counts_matches = false;
        let mut uses_entry_point = false;
        visit(&rule.condition, &mut |expression| match &expression.expr {
            Kind::Identifier(identifier)
            | Kind::ForIdentifiers { iterator: ForIterator::Identifier(identifier), .. } => {
                identifiers.insert(identifier.name.clone());
            }
            Kind::Count(_)
            | Kind::CountInRange { .. }
            | Kind::Offset { .. }
            | Kind::Length { .. } => {
                counts_matches = true;
            }
            Kind::Entrypoint => uses_entry_point = true,
            _ => {}
        });

        let spans_parts = rule.variables.iter().any(|string| may_span_parts(string, text));
        let has_private_string = rule.variables.iter().any(|string| string.modifiers.private);
        let parses_programs = PROGRAM_MODULES.iter().any(|module| identifiers.contains(*module));
        Self {
            name: rule.name.clone(),
            is_reported: !rule.is_private,
            needs_whole_file: counts_matches || spans_parts || identifiers.contains("math"),
            needs_whole_program: uses_entry_point || parses_programs,
            shows_strings: !rule.is_private && !has_private_string && !spans_parts,
            requirement: Requirement::of(&rule.condition),
            identifiers,
        }
    }

    pub(super) fn is_exact_in_parts(&self, file: &FileContext) -> bool {
        let is_program = || PROGRAM_MAGICS.iter().any(|magic| file.head.starts_with(magic));
        !(self.needs_whole_file || self.needs_whole_program && is_program())
    }

    /// `has_string`: a scan in parts has reported one of its strings.
    pub(super) fn may_match(&self, file: &FileContext, has_string: bool) -> bool {
        self.requirement.may_hold(file, has_string || !self.shows_strings)
    }
}

fn may_span_parts(string: &VariableDeclaration, text: &str) -> bool {
    match &string.value {
        VariableDeclarationValue::Bytes(_) => false,
        VariableDeclarationValue::HexString(tokens) => hex_strings::has_long_jumps(tokens),
        VariableDeclarationValue::Regex(regex) => {
            let source = text[regex.span.clone()].replace(r"\\", "");
            let source = source.replace(r"\$", "").replace(r"\^", "").replace(r"\[", ".");
            source.replace("[^", "").contains(['^', '$'])
        }
    }
}

impl Requirement {
    fn of(condition: &Expression) -> Self {
        match &condition.expr {
            Kind::And(operands) => Self::All(operands.iter().map(Self::of).collect()),
            Kind::Or(operands) => Self::Any(operands.iter().map(Self::of).collect()),
            Kind::Variable(_) | Kind::VariableAt { .. } | Kind::VariableIn { .. } => Self::String,
            Kind::For { selection, body: None, .. }
            | Kind::ForIn { selection, .. }
            | Kind::ForAt { selection, .. }
                if selects_some(selection) =>
            {
                Self::String
            }
            Kind::Cmp { left, right, less_than, can_be_equal } => match (&left.expr, &right.expr) {
                (Kind::Filesize, Kind::Integer(limit)) => {
                    let side = if *less_than { Ordering::Less } else { Ordering::Greater };
                    Self::Size { limit: *limit, side }
                }
                (Kind::Count(_), Kind::Integer(0)) if !less_than && !can_be_equal => Self::String,
                (Kind::Count(_), Kind::Integer(1..)) if !less_than => Self::String,
                _ => Self::Nothing,
            },
            Kind::Eq(left, right) => match (&left.expr, &right.expr) {
                (Kind::Filesize, Kind::Integer(limit)) => {
                    Self::Size { limit: *limit, side: Ordering::Equal }
                }
                (Kind::Count(_), Kind::Integer(1..)) => Self::String,
                (Kind::ReadInteger { ty, addr }, Kind::Integer(value)) => {
                    Self::of_integer(*ty, addr, *value).unwrap_or(Self::Nothing)
                }
                _ => Self::Nothing,
            },
            _ => Self::Nothing,
        }
    }

    fn of_integer(kind: ReadIntegerType, address: &Expression, value: i64) -> Option<Self> {
        let Kind::Integer(offset) = address.expr else { return None };
        let bytes = match kind {
            ReadIntegerType::Uint8 => value.to_le_bytes()[..1].to_vec(),
            ReadIntegerType::Uint16 => value.to_le_bytes()[..2].to_vec(),
            ReadIntegerType::Uint32 => value.to_le_bytes()[..4].to_vec(),
            ReadIntegerType::Uint16BE => value.to_be_bytes()[6..].to_vec(),
            ReadIntegerType::Uint32BE => value.to_be_bytes()[4..].to_vec(),
            _ => return None,
        };
        Some(Self::Bytes { offset: offset.try_into().ok()?, bytes })
    }

    fn may_hold(&self, file: &FileContext, has_string: bool) -> bool {
        match self {
            Self::All(parts) => parts.iter().all(|part| part.may_hold(file, has_string)),
            Self::Any(parts) => parts.iter().any(|part| part.may_hold(file, has_string)),
            Self::Size { limit, side } => {
                let order = i128::from(file.size).cmp(&i128::from(*limit));
                order == *side || order.is_eq()
            }
            Self::Bytes { offset, bytes } => {
                let known = file.head.get(*offset..).and_then(|rest| rest.get(..bytes.len()));
                known.is_none_or(|known| known == bytes)
            }
            Self::String => has_string,
            Self::Nothing => true,
        }
    }
}

fn selects_some(selection: &ForSelection) -> bool {
    match selection {
        ForSelection::Any | ForSelection::All => true,
        ForSelection::Expr { expr, as_percent: false } => matches!(expr.expr, Kind::Integer(1..)),
        _ => false,
    }
}

/// Where a condition has the keyword `filesize`.
pub(super) fn file_size_spans(condition: &Expression) -> Vec<Range<usize>> {
    let mut spans = Vec::new();
    visit(condition, &mut |expression| {
        if expression.expr == Kind::Filesize {
            spans.push(expression.span.clone());
        }
    });
    spans
}

fn visit(expression: &Expression, each: &mut impl FnMut(&Expression)) {
    each(expression);
    for operand in operands(expression) {
        visit(operand, each);
    }
}

fn operands(expression: &Expression) -> Vec<&Expression> {
    match &expression.expr {
        Kind::Filesize
        | Kind::Entrypoint
        | Kind::Integer(_)
        | Kind::Double(_)
        | Kind::Count(_)
        | Kind::Boolean(_)
        | Kind::Variable(_)
        | Kind::Bytes(_)
        | Kind::Regex(_) => Vec::new(),
        Kind::ReadInteger { addr: operand, .. }
        | Kind::Offset { occurence_number: operand, .. }
        | Kind::Length { occurence_number: operand, .. }
        | Kind::VariableAt { offset: operand, .. }
        | Kind::Neg(operand)
        | Kind::BitwiseNot(operand)
        | Kind::Not(operand)
        | Kind::Defined(operand)
        | Kind::Matches(operand, _) => vec![operand],
        Kind::CountInRange { from: left, to: right, .. }
        | Kind::VariableIn { from: left, to: right, .. }
        | Kind::Cmp { left, right, .. }
        | Kind::Contains { haystack: left, needle: right, .. }
        | Kind::StartsWith { expr: left, prefix: right, .. }
        | Kind::EndsWith { expr: left, suffix: right, .. }
        | Kind::Add(left, right)
        | Kind::Sub(left, right)
        | Kind::Mul(left, right)
        | Kind::Div(left, right)
        | Kind::Mod(left, right)
        | Kind::BitwiseXor(left, right)
        | Kind::BitwiseAnd(left, right)
        | Kind::BitwiseOr(left, right)
        | Kind::ShiftLeft(left, right)
        | Kind::ShiftRight(left, right)
        | Kind::Eq(left, right)
        | Kind::NotEq(left, right)
        | Kind::IEquals(left, right) => vec![left, right],
        Kind::And(operands) | Kind::Or(operands) => operands.iter().collect(),
        Kind::Identifier(identifier) => arguments(identifier),
        Kind::ForRules { selection, .. } => with_quantity(selection, Vec::new()),
        Kind::For { selection, body, .. } => {
            with_quantity(selection, Vec::from_iter(body.as_deref()))
        }
        Kind::ForIn { selection, from, to, .. } => with_quantity(selection, vec![from, to]),
        Kind::ForAt { selection, offset, .. } => with_quantity(selection, vec![offset]),
        Kind::ForIdentifiers { selection, iterator, body, .. } => {
            let mut operands = match iterator {
                ForIterator::Identifier(identifier) => arguments(identifier),
                ForIterator::Range { from, to } => vec![&**from, to],
                ForIterator::List(items) => items.iter().collect(),
            };
            operands.push(body);
            with_quantity(selection, operands)
        }
    }
}

fn with_quantity<'a>(
    selection: &'a ForSelection,
    mut operands: Vec<&'a Expression>,
) -> Vec<&'a Expression> {
    if let ForSelection::Expr { expr, .. } = selection {
        operands.push(expr);
    }
    operands
}

fn arguments(identifier: &Identifier) -> Vec<&Expression> {
    let operations = identifier.operations.iter();
    let arguments = operations.flat_map(|operation| match &operation.op {
        IdentifierOperationType::Subscript(index) => std::slice::from_ref(&**index),
        IdentifierOperationType::FunctionCall(arguments) => arguments,
        IdentifierOperationType::Subfield(_) => &[],
    });
    arguments.collect()
}
