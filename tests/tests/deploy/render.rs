//! Renders the Helm chart like `helm template`, so that the chart is tested on machines without
//! Helm. If Helm is installed, a test compares the output of this code with Helm's output.
//!
//! This code supports only the Helm functions that the chart uses. If a template misspells the name
//! of a value, this code reports an error, but Helm does not.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result};
use gotmpl::{FuncMap, MissingKey, Template, TemplateError, Value, ValueFunc, to_value};
use serde_json::{Value as Json, json};

use super::yaml::parse;

/// The name and the namespace of the Helm release.
pub(crate) const RELEASE: (&str, &str) = ("db", "prod");

pub(crate) fn folder() -> PathBuf {
    xtask::workspace::root().join("deploy/helm/conclave")
}

/// Reads one of the chart's files. The file must contain a single YAML document.
pub(crate) fn file(name: &str) -> Result<Json> {
    parse(&fs::read_to_string(folder().join(name))?)?.pop().context("an empty file")
}

fn merge(into: &mut Json, from: &Json) {
    match (into, from) {
        (Json::Object(into), Json::Object(from)) => {
            for (key, value) in from {
                merge(into.entry(key).or_insert(Json::Null), value);
            }
        }
        (into, from) => *into = from.clone(),
    }
}

/// Renders all objects of the chart. `values` override the defaults.
pub(crate) fn render(values: &Json) -> Result<Vec<Json>> {
    let mut all = file("values.yaml")?;
    merge(&mut all, values);
    let chart = file("Chart.yaml")?;
    let context = json!({
        "Values": all,
        "Chart": {
            "Name": chart["name"], "Version": chart["version"], "AppVersion": chart["appVersion"],
        },
        "Release": { "Name": RELEASE.0, "Namespace": RELEASE.1, "Service": "Helm" },
    });
    let context = to_value(&context)?;
    let (template, names) = load()?;
    let mut objects = Vec::new();
    for name in names {
        let text = template.execute_template_to_string(&name, &context).context(name.clone())?;
        if name.ends_with(".yaml") {
            objects.extend(parse(&text).context(name)?);
        }
    }
    Ok(objects)
}

/// Loads all templates. Also returns the names of the templates that produce output.
fn load() -> Result<(Template, Vec<String>)> {
    // The template function `include` looks up other templates in this cell. The cell is filled at
    // the end, when all templates are parsed.
    let loaded = Arc::new(OnceLock::<Template>::new());
    let mut template =
        Template::new("chart").missing_key(MissingKey::Error).funcs(functions(&loaded));
    let mut names = Vec::new();
    for entry in fs::read_dir(folder().join("templates"))? {
        let path = entry?.path();
        let name = path.file_name().context("no name")?.to_string_lossy().into_owned();
        // The template library cannot call methods with arguments, such as `.Files.Get`. So the
        // function `file` replaces this method.
        let text = fs::read_to_string(&path)?.replace("$.Files.Get", "file");
        let text = text.replace(".Files.Get", "file");
        template = if name.ends_with(".tpl") {
            template.parse(&text)
        } else {
            names.push(name.clone());
            template.parse(&format!("{{{{define {name:?}}}}}{text}{{{{end}}}}"))
        }
        .context(name)?;
    }
    let _ = loaded.set(template.clone());
    Ok((template, names))
}

/// A function that depends only on its arguments. The function returns `None` if the arguments are
/// invalid.
type Simple = fn(&[Value]) -> Option<Value>;

fn functions(loaded: &Arc<OnceLock<Template>>) -> FuncMap {
    let mut functions = FuncMap::new();
    let mut add = |name: &str, function: ValueFunc| functions.insert(name.to_owned(), function);
    let loaded = Arc::clone(loaded);
    add(
        "include",
        Arc::new(move |arguments| match (loaded.get(), arguments) {
            (Some(template), [name, context]) => {
                template.execute_template_to_string(&name.to_string(), context).map(text)
            }
            _ => Err(TemplateError::Exec("include needs a name and a context".to_owned())),
        }),
    );
    let simple: [(&str, Simple); 19] = [
        ("contains", |v| Some(Value::Bool(v[1].to_string().contains(&v[0].to_string())))),
        ("default", |v| Some(if v[1].is_truthy() { v[1].clone() } else { v[0].clone() })),
        ("dict", |v| Some(map(v.chunks(2).map(|entry| (entry[0].to_string(), entry[1].clone()))))),
        ("file", |v| fs::read_to_string(folder().join(v[0].to_string())).ok().map(text)),
        ("hasKey", |v| {
            let Value::Map(entries) = &v[0] else { return None };
            Some(Value::Bool(entries.contains_key(v[1].to_string().as_str())))
        }),
        ("int", |v| v[0].as_int().map(Value::Int)),
        ("kindIs", |v| {
            Some(Value::Bool(matches!(
                (v[0].to_string().as_str(), &v[1]),
                ("string", Value::String(_))
                    | ("float64", Value::Float(_))
                    | ("invalid", Value::Nil)
            )))
        }),
        ("list", |v| Some(Value::List(v.into()))),
        ("lower", |v| Some(text(v[0].to_string().to_lowercase()))),
        ("nindent", |v| {
            let margin = format!("\n{}", " ".repeat(usize::try_from(v[0].as_int()?).ok()?));
            Some(text(format!("{margin}{}", v[1].to_string().replace('\n', &margin))))
        }),
        ("omit", |v| {
            let Value::Map(entries) = &v[0] else { return None };
            let kept =
                entries.iter().filter(|(key, _)| v[1..].iter().all(|o| o.to_string() != ***key));
            Some(map(kept.map(|(key, value)| (key.to_string(), value.clone()))))
        }),
        ("quote", |v| match &v[0] {
            // Go prints such a number with an exponent.
            Value::Float(number) if *number >= 1e6 => Some(text(format!("\"{number:e}\""))),
            other => Some(text(Json::from(other.to_string()).to_string())),
        }),
        ("replace", |v| Some(text(v[2].to_string().replace(&v[0].to_string(), &v[1].to_string())))),
        ("ternary", |v| Some(v[usize::from(!v[2].is_truthy())].clone())),
        ("toJson", |v| v[0].as_str().is_none().then(|| text(v[0].to_string()))),
        ("toYaml", |v| Some(text(to_yaml(&v[0])))),
        ("trimSuffix", |v| {
            let (suffix, whole) = (v[0].to_string(), v[1].to_string());
            Some(text(whole.strip_suffix(&suffix).unwrap_or(&whole).to_owned()))
        }),
        ("trunc", |v| {
            let length = usize::try_from(v[0].as_int()?).ok()?;
            Some(text(v[1].to_string().chars().take(length).collect()))
        }),
        ("until", |v| Some(Value::List((0..v[0].as_int()?).map(Value::Int).collect()))),
    ];
    for (name, function) in simple {
        let wrong = format!("wrong arguments for {name}");
        let function = move |arguments: &[Value]| {
            function(arguments).ok_or_else(|| TemplateError::Exec(wrong.clone()))
        };
        add(name, Arc::new(function));
    }
    add("fail", Arc::new(|arguments| Err(TemplateError::Exec(arguments[0].to_string()))));
    add(
        "required",
        Arc::new(|arguments| match arguments {
            [_, value] if value.is_truthy() => Ok(value.clone()),
            _ => Err(TemplateError::Exec(arguments[0].to_string())),
        }),
    );
    functions
}

fn text(text: String) -> Value {
    Value::String(text.into())
}

fn map(entries: impl Iterator<Item = (String, Value)>) -> Value {
    let entries: BTreeMap<Arc<str>, Value> = entries.map(|(key, v)| (key.into(), v)).collect();
    Value::Map(Arc::new(entries))
}

/// Writes a value in YAML's block style, without a trailing newline.
fn to_yaml(value: &Value) -> String {
    let nested = |value: &Value| to_yaml(value).replace('\n', "\n  ");
    let lines: Vec<String> = match value {
        Value::Map(entries) if !entries.is_empty() => entries
            .iter()
            .map(|(key, value)| match value {
                Value::Map(_) | Value::List(_) if value.is_truthy() => {
                    format!("{key}:\n  {}", nested(value))
                }
                _ => format!("{key}: {}", to_yaml(value)),
            })
            .collect(),
        Value::List(items) if !items.is_empty() => {
            items.iter().map(|item| format!("- {}", nested(item))).collect()
        }
        Value::Map(_) => vec!["{}".to_owned()],
        Value::List(_) => vec!["[]".to_owned()],
        Value::String(text) => vec![Json::from(&**text).to_string()],
        Value::Nil => vec!["null".to_owned()],
        other => vec![other.to_string()],
    };
    lines.join("\n")
}
