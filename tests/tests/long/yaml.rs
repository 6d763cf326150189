//! Reads the objects of Kubernetes from YAML.

use anyhow::{Context, Result, bail};
use saphyr::{LoadableYamlNode, Scalar, Yaml};
use serde_json::{Value as Json, json};

/// Parses the documents of a YAML text. Empty documents are left out.
pub(crate) fn parse(text: &str) -> Result<Vec<Json>> {
    let documents = Yaml::load_from_str(text).with_context(|| format!("in this YAML:\n{text}"))?;
    let documents: Result<Vec<Json>> = documents.iter().map(to_json).collect();
    Ok(documents?.into_iter().filter(|document| !document.is_null()).collect())
}

fn to_json(node: &Yaml<'_>) -> Result<Json> {
    Ok(match node {
        Yaml::Value(Scalar::Null) => Json::Null,
        Yaml::Value(Scalar::Boolean(value)) => json!(value),
        Yaml::Value(Scalar::Integer(value)) => json!(value),
        Yaml::Value(Scalar::FloatingPoint(value)) => json!(value.into_inner()),
        Yaml::Value(Scalar::String(value)) => json!(value),
        Yaml::Sequence(items) => Json::Array(items.iter().map(to_json).collect::<Result<_>>()?),
        Yaml::Mapping(entries) => {
            let entry = |(key, value): (&Yaml<'_>, _)| {
                Ok((key.as_str().context("a key is no text")?.to_owned(), to_json(value)?))
            };
            Json::Object(entries.iter().map(entry).collect::<Result<_>>()?)
        }
        other => bail!("unexpected YAML: {other:?}"),
    })
}

pub(crate) fn list<'a>(value: &'a Json, path: &str) -> &'a [Json] {
    value.pointer(path).and_then(Json::as_array).map_or(&[], Vec::as_slice)
}

pub(crate) fn word<'a>(value: &'a Json, path: &str) -> &'a str {
    value.pointer(path).and_then(Json::as_str).unwrap_or_default()
}
