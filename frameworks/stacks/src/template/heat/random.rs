//! `OS::Heat::RandomString`: a secret that stays the same until its properties change.

use allotment_functions::archive;
use ring::rand::{SystemRandom, generate};

use super::text::python_text;
use crate::placeholder::Placeholder;
use crate::template::context::{TemplateContext, unknown};
use crate::template::fields::TemplateFields;
use crate::template::tree::TemplateNode;

const LEN_MAX: u32 = 512;
const CLASSES: [&str; 7] = [
    "lettersdigits",
    "letters",
    "lowercase",
    "uppercase",
    "digits",
    "hexdigits",
    "octdigits",
];

/// Some characters, and how many of them a value has at least.
type CharacterSet = (Vec<char>, u32);

fn members(class: &str) -> Vec<char> {
    let is_member = |c: &char| match class {
        "letters" => c.is_ascii_alphabetic(),
        "lowercase" => c.is_ascii_lowercase(),
        "uppercase" => c.is_ascii_uppercase(),
        "digits" => c.is_ascii_digit(),
        "hexdigits" => matches!(c, '0'..='9' | 'A'..='F'),
        "octdigits" => matches!(c, '0'..='7'),
        _ => c.is_ascii_alphanumeric(),
    };
    ('0'..='z').filter(is_member).collect()
}

/// `None` if the system has no random numbers.
fn generated(sets: &[CharacterSet], len: u32) -> Option<String> {
    let random = SystemRandom::new();
    // With 64 bits, the bias of the remainder is negligible.
    let below = |n: usize| {
        usize::try_from(u64::from_le_bytes(generate(&random).ok()?.expose()) % n as u64).ok()
    };
    let mut all = Vec::from_iter(sets.iter().flat_map(|(set, _)| set.iter().copied()));
    all.sort_unstable();
    all.dedup();
    let required = sets
        .iter()
        .flat_map(|(set, min)| std::iter::repeat_n(set, *min as usize));
    let mut value = Vec::new();
    for set in required.chain(std::iter::repeat(&all)).take(len as usize) {
        value.insert(below(value.len() + 1)?, set[below(set.len())?]);
    }
    Some(value.into_iter().collect())
}

pub(super) fn string(cx: &TemplateContext, id: &str, properties: &TemplateNode) -> TemplateNode {
    let (mut f, line) = (TemplateFields::of(cx, "", properties), properties.line);
    let (len, _) = (f.integer("length").unwrap_or(32), f.node("salt"));
    let mut sets: Vec<CharacterSet> = Vec::new();
    match f.take("character_classes") {
        Some(classes) => sets.extend(classes.items().iter().map(|class| {
            let mut f = TemplateFields::of(cx, "character_classes", class);
            (
                members(f.one_of("class", &CLASSES).unwrap_or_default()),
                f.integer("min").unwrap_or(1),
            )
        })),
        None => sets.push((
            members(f.one_of("sequence", &CLASSES).unwrap_or_default()),
            1,
        )),
    }
    for sequence in f.node("character_sequences").items() {
        let mut f = TemplateFields::of(cx, "character_sequences", sequence);
        let characters = cx.reveal(line, &f.required("sequence").unwrap_or_default());
        sets.push((characters.chars().collect(), f.integer("min").unwrap_or(1)));
    }
    if cx.has_missing_inputs.get() && crate::placeholder::is_missing(&python_text(cx, properties)) {
        return unknown(line);
    }
    let least = sets
        .iter()
        .map(|(_, min)| u64::from(*min))
        .sum::<u64>()
        .max(1);
    if !(least..=LEN_MAX.into()).contains(&len.into()) {
        return cx.invalid(line, format!("length is {len}; use {least} to {LEN_MAX}"));
    }
    if sets.is_empty()
        || sets
            .iter()
            .any(|(set, _)| set.is_empty() || set.contains(&crate::placeholder::OPEN))
    {
        return cx.invalid(
            line,
            "it has no characters to choose from; give a class or a sequence",
        );
    }
    let fingerprint = archive::hash(format!("{id}\n{}", python_text(cx, properties)).as_bytes());
    let id = cx
        .values
        .borrow_mut()
        .generate(&format!("{id:.40}-{fingerprint:.8}"), || {
            generated(&sets, len)
        });
    match id {
        Some(id) => TemplateNode::text(line, Placeholder::Secret(&id).to_string()),
        None => cx.invalid(line, "the system has no random numbers; try again"),
    }
}
