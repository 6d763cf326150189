//! Prints keys and values as `etcdctl` does.

use std::io::{self, Write as _};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use conclave_admin::{
    arguments::{Arguments, UsageError},
    output::{Format, controls_terminal, print},
};
use conclave_client::{Batch, Deleted, Event, EventKind, Found, KeyValue, Written};
use conclave_console::kubernetes;
use conclave_platform::process::has_terminal;
use serde_json::{Value, json};

pub(super) struct Printer {
    format: Format,
    only_values: bool,
    only_count: bool,
}

impl Printer {
    pub(super) fn of(arguments: &Arguments) -> Result<Self, UsageError> {
        Ok(Self {
            format: Format::of(arguments)?,
            only_values: arguments.is_on("print-value-only"),
            only_count: arguments.is_on("count-only"),
        })
    }

    pub(super) fn found(&self, found: &Found) -> io::Result<()> {
        let Found { revision, kvs, more, count } = found;
        if self.format == Format::Table {
            return self.lines(self.only_count.then_some(&count.to_string()), kvs);
        }
        let kvs = Value::from_iter(kvs.iter().map(pair));
        line(json!({"header": {"revision": revision.0}, "kvs": kvs, "more": more, "count": count}))
    }

    pub(super) fn written(&self, Written { revision, previous }: &Written) -> io::Result<()> {
        if self.format == Format::Table {
            return self.lines(Some("OK"), previous);
        }
        line(json!({"header": {"revision": revision.0}, "prev_kv": previous.as_ref().map(pair)}))
    }

    pub(super) fn deleted(&self, deleted: &Deleted) -> io::Result<()> {
        let Deleted { revision, count, previous } = deleted;
        if self.format == Format::Table {
            return self.lines(Some(&count.to_string()), previous);
        }
        let previous = Value::from_iter(previous.iter().map(pair));
        line(json!({"header": {"revision": revision.0}, "deleted": count, "prev_kvs": previous}))
    }

    pub(super) fn changes(&self, Batch { revision, events }: &Batch) -> io::Result<()> {
        // A report of progress has no events, and prints nothing in either format.
        if self.format == Format::Table || events.is_empty() {
            return events.iter().try_for_each(|Event { kind, kv, previous }| {
                let title = if *kind == EventKind::Put { "PUT" } else { "DELETE" };
                self.lines(Some(title), previous.iter().chain([kv]))
            });
        }
        let events = Value::from_iter(events.iter().map(|Event { kind, kv, previous }| {
            let (kind, previous) = (u8::from(*kind == EventKind::Delete), previous.as_ref());
            sparse(json!({"type": kind, "kv": pair(kv), "prev_kv": previous.map(pair)}))
        }));
        line(json!({"Header": {"revision": revision.0}, "Events": events}))
    }

    /// A pipe or a file gets the exact bytes. A terminal gets no control characters, because a
    /// tenant chooses the data. Only a value keeps its lines and tabs there, and an object of
    /// Kubernetes looks as in the console.
    fn lines<'a>(
        &self,
        title: Option<&str>,
        pairs: impl IntoIterator<Item = &'a KeyValue>,
    ) -> io::Result<()> {
        let is_exact = conclave_platform::is_system() && !has_terminal();
        let show = |bytes: &[u8], kept: &[char]| match is_exact {
            true => io::stdout().write_all(&[bytes, b"\n"].concat()),
            false => print(&(escaped(bytes, kept) + "\n")),
        };
        title.map_or(Ok(()), |title| show(title.as_bytes(), &[]))?;
        for KeyValue { key, value, .. } in pairs {
            if !self.only_values {
                show(key, &[])?;
            }
            let object = if is_exact { None } else { kubernetes::describe(value) };
            show(object.as_ref().map_or(&value[..], String::as_bytes), &['\n', '\t'])?;
        }
        io::stdout().flush()
    }
}

fn escaped(bytes: &[u8], kept: &[char]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match controls_terminal(letter) && !kept.contains(&letter) {
                true => text.extend(letter.escape_debug()),
                false => text.push(letter),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

fn pair(kv: &KeyValue) -> Value {
    sparse(json!({
        "key": BASE64_STANDARD.encode(&kv.key),
        "value": BASE64_STANDARD.encode(&kv.value),
        "create_revision": kv.create_revision.0,
        "mod_revision": kv.mod_revision.0,
        "version": kv.version,
        "lease": kv.lease.map(|lease| lease.0),
    }))
}

/// Removes the fields that have their default value.
fn sparse(mut object: Value) -> Value {
    let defaults = [Value::Null, json!(0), json!(false), json!(""), json!([])];
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !defaults.contains(value));
    }
    object
}

fn line(object: Value) -> io::Result<()> {
    print(&format!("{}\n", sparse(object)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_value_cannot_control_the_terminal() {
        let shown = super::escaped(b"\x1b[2J\r\xc2\x9b\xff \xc3\xa9\n", &['\n']);
        assert_eq!(shown, "\\u{1b}[2J\\r\\u{9b}\\xff é\n");
    }
}
