//! Walks through a YAML document. Each error names its line.

use std::collections::BTreeMap;
use std::fmt::Display;

use conclave_config::yaml::check_size;
use saphyr::{MarkedYaml, ScalarStyle, ScanError, YamlData, YamlLoader};
use saphyr_parser::Parser;

pub(super) type Node<'a> = MarkedYaml<'a>;

/// The message for a mistake in a node.
pub(super) fn at(node: &Node<'_>, mistake: impl Display) -> String {
    format!("line {}: {mistake}", node.span.start.line().max(1))
}

fn malformed(error: &ScanError) -> String {
    format!("line {}: {}", error.marker().line(), error.info())
}

/// Parses a text with one document. Scalars keep their notation, so `010` stays `010`.
pub(super) fn parse(text: &str) -> Result<Option<Node<'_>>, String> {
    check_size(text).map_err(|error| malformed(&error))?;
    let mut loader: YamlLoader<'_, Node<'_>> = YamlLoader::default();
    loader.early_parse(false);
    loader.allow_duplicate_keys(false);
    Parser::new_from_str(text).load(&mut loader, true).map_err(|error| malformed(&error))?;
    if let Some(error) = loader.error() {
        return Err(malformed(error));
    }
    let mut documents = loader.into_documents().into_iter().filter(|node| !is_null(node));
    match (documents.next(), documents.next()) {
        (_, Some(second)) => Err(at(&second, "a second document begins: join it with the first")),
        (first, None) => Ok(first),
    }
}

fn is_null(node: &Node<'_>) -> bool {
    match &node.data {
        YamlData::Representation(text, ScalarStyle::Plain, _) => {
            matches!(&**text, "" | "~" | "null" | "Null" | "NULL")
        }
        other => matches!(other, YamlData::BadValue),
    }
}

/// The text of a single value.
pub(super) fn text<'a>(node: &'a Node<'_>) -> Result<&'a str, String> {
    match &node.data {
        _ if is_null(node) => Err(at(node, "a value is missing")),
        YamlData::Representation(text, ..) => Ok(conclave_config::flags::clean(text)),
        _ => Err(at(node, "expected a single value")),
    }
}

/// The text of a value in quotes, with all its spaces. `None` for any other node.
pub(super) fn quoted<'a>(node: &'a Node<'_>) -> Option<&'a str> {
    match &node.data {
        YamlData::Representation(
            text,
            ScalarStyle::SingleQuoted | ScalarStyle::DoubleQuoted,
            _,
        ) => Some(text),
        _ => None,
    }
}

pub(super) fn is_mapping(node: &Node<'_>) -> bool {
    matches!(node.data, YamlData::Mapping(_))
}

/// The items of a list. Any other node is a list with one item.
pub(super) fn items<'a, 'b>(node: &'a Node<'b>) -> &'a [Node<'b>] {
    match &node.data {
        YamlData::Sequence(items) => items,
        _ => std::slice::from_ref(node),
    }
}

/// The entries of a mapping, with those that `<<` copies from other mappings. The result has the
/// spelling of `known` for each key: `client-ca` also stands for `client_ca` and `clientCA`. Keys
/// that begin with `x-` are ignored, so that they can hold anchors.
pub(super) fn entries<'a, 'b>(
    node: &'a Node<'b>,
    known: &[&'static str],
) -> Result<BTreeMap<&'static str, &'a Node<'b>>, String> {
    let YamlData::Mapping(mapping) = &node.data else {
        return Err(at(node, format_args!("expected settings, such as `{}: ...`", known[0])));
    };
    let plain = |key: &str| key.replace(['-', '_'], "").to_lowercase();
    let (mut all, mut own) = (BTreeMap::new(), BTreeMap::new());
    for (key, value) in mapping {
        let written = text(key)?;
        if written == "<<" {
            for merged in items(value).iter().rev() {
                all.extend(entries(merged, known)?);
            }
        } else if !written.starts_with("x-") {
            let Some(name) = known.iter().find(|name| plain(name) == plain(written)) else {
                return Err(at(
                    key,
                    format_args!("unknown setting {written:?}: use {}", known.join(", ")),
                ));
            };
            if is_null(value) {
                return Err(at(key, format_args!("{name} has no value")));
            }
            if own.insert(*name, value).is_some() {
                return Err(at(key, format_args!("{name} is set twice")));
            }
        }
    }
    all.extend(own);
    Ok(all)
}
