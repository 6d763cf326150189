//! Finds the place at which two states differ, in their `Debug` texts.

use std::fmt::Debug;

use crate::story::cut;

/// The number of equal characters that a report shows before the first difference.
const CONTEXT_CHARS: usize = 40;

/// The differing part of each value. `None` if the values are equal.
pub(crate) fn difference<V: PartialEq + Debug>(one: &V, other: &V) -> Option<[String; 2]> {
    if one == other {
        return None;
    }
    let texts = [one, other].map(|value| format!("{value:#?}"));
    let [left, right] = texts.each_ref().map(|text| fields(text));
    let pairs = || left.iter().zip(&right);
    // Equal hash maps list their items in different orders, so look for other items first.
    let found = pairs().find(|(left, right)| sorted(left) != sorted(right));
    let found = found.or_else(|| pairs().find(|(left, right)| left != right));
    Some(match found {
        Some((left, right)) => around_difference([left, right].map(|lines| lines.join(" "))),
        None => [one, other].map(|value| cut(&format!("{value:?}"))),
    })
}

/// Splits a text from `{:#?}` into the lines of each outermost field.
fn fields(text: &str) -> Vec<Vec<&str>> {
    let mut fields: Vec<Vec<&str>> = Vec::new();
    for line in text.lines().filter(|line| !matches!(*line, "}" | ")" | "]")) {
        let content = line.trim_start();
        let is_nested = line.len() - content.len() > 4 || content.starts_with([')', ']', '}']);
        match fields.last_mut() {
            Some(field) if is_nested => field.push(content),
            _ => fields.push(vec![content]),
        }
    }
    fields
}

fn sorted<'a>(lines: &[&'a str]) -> Vec<&'a str> {
    let mut lines = lines.to_vec();
    lines.sort_unstable();
    lines
}

fn around_difference(texts: [String; 2]) -> [String; 2] {
    let pairs = texts[0].chars().zip(texts[1].chars());
    let equal = pairs.take_while(|(left, right)| left == right).count();
    texts.map(|text| {
        if equal <= 2 * CONTEXT_CHARS {
            return cut(&text);
        }
        let name: String = text.chars().take(CONTEXT_CHARS).collect();
        let rest: String = text.chars().skip(equal - CONTEXT_CHARS).collect();
        cut(&format!("{name} … {rest}"))
    })
}
