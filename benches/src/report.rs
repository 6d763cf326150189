//! Formats the results as a comparison of the *subjects*, which are the kinds of servers under
//! test.
//!
//! For each subject, the report shows the medians over all rounds. It also shows the ratios between
//! the first subject and each other subject.

use std::collections::BTreeMap;
use std::fmt::{self, Write};

use crate::load::Measured;
use crate::memory::Memory;
use crate::side_by_side::{Note, Point};

/// A report shows a thread only if the thread uses at least this much CPU time, in microseconds per
/// operation.
const THREAD_CPU_US_MIN: f64 = 0.05;

/// The medians of one workload with one number of clients.
#[derive(Clone, Copy, Debug)]
struct Row {
    operations_per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
    server_cpu_us: f64,
    resident_mib: f64,
    anonymous_mib: f64,
    with_cache_mib: f64,
    client_cpu_us: f64,
    errors: f64,
}

impl Row {
    fn medians(of: &[&Measured], memories: &[Memory]) -> Row {
        let mebibytes = |bytes: fn(Memory) -> f64| {
            middle(memories.iter().copied().map(bytes).collect()) / f64::from(1 << 20)
        };
        let quantile =
            |q: f64| move |m: &Measured| m.latencies_us.value_at_quantile(q) as f64 / 1000.0;
        Row {
            operations_per_second: median(of, |m| m.operations_per_second),
            p50_ms: median(of, quantile(0.5)),
            p99_ms: median(of, quantile(0.99)),
            server_cpu_us: median(of, |m| m.server_cpu_us),
            resident_mib: median(of, |m| {
                m.resident_bytes.iter().sum::<u64>() as f64 / f64::from(1 << 20)
            }),
            anonymous_mib: mebibytes(Memory::anonymous),
            with_cache_mib: mebibytes(Memory::with_cache),
            client_cpu_us: median(of, |m| m.client_cpu_us),
            errors: median(of, |m| m.errors as f64),
        }
    }
}

/// Calls `figure` on each measurement, and returns the median of the results.
pub(crate) fn median(of: &[&Measured], figure: impl Fn(&Measured) -> f64) -> f64 {
    middle(of.iter().map(|m| figure(m)).collect())
}

/// The median of these figures.
pub(crate) fn middle(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    match figures.len() {
        0 => f64::NAN,
        n if n % 2 == 1 => figures[n / 2],
        n => f64::midpoint(figures[n / 2 - 1], figures[n / 2]),
    }
}

/// The note with the median figure. Of two notes in the middle, this is the one with the higher
/// figure.
fn middle_note<'a>(points: impl Iterator<Item = &'a Point>) -> Option<&'a Note> {
    let mut notes: Vec<&Note> = points.filter_map(|point| point.note.as_ref()).collect();
    notes.sort_by(|a, b| a.figure.total_cmp(&b.figure));
    notes.get(notes.len() / 2).copied()
}

/// Formats all results as a table, in the order of measurement.
pub fn table(points: &[Point]) -> String {
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = write_table(&mut text, points);
    text
}

fn write_table(out: &mut String, points: &[Point]) -> fmt::Result {
    writeln!(
        out,
        "{:<18}{:>8}  {:<15}{:>10}{:>10}{:>10}{:>12}{:>11}{:>11}{:>12}{:>12}",
        "workload",
        "clients",
        "subject",
        "op/s",
        "p50 ms",
        "p99 ms",
        "CPU us/op",
        "RSS MiB",
        "anon MiB",
        "+cache MiB",
        "client us"
    )?;
    for (what, clients) in cases(points) {
        let mut rows = Vec::new();
        for subject in subjects(points) {
            let measured = select(points, subject, what, clients);
            if measured.is_empty() {
                continue;
            }
            let of_row =
                |p: &&Point| p.subject == subject && p.what == what && p.clients == clients;
            let memories: Vec<_> = points.iter().filter(of_row).map(|point| point.memory).collect();
            let row = Row::medians(&measured, &memories);
            write!(
                out,
                "{what:<18}{clients:>8}  \
                 {subject:<15}{:>10.0}{:>10.2}{:>10.2}{:>12.1}{:>11.0}{:>11.0}{:>12.0}{:>12.1}",
                row.operations_per_second,
                row.p50_ms,
                row.p99_ms,
                row.server_cpu_us,
                row.resident_mib,
                row.anonymous_mib,
                row.with_cache_mib,
                row.client_cpu_us
            )?;
            if row.errors > 0.0 {
                let error = measured.iter().find_map(|m| m.error.as_deref()).unwrap_or_default();
                write!(out, "  {} errors, such as `{error}`", row.errors)?;
            }
            if let Some(note) = middle_note(points.iter().filter(of_row)) {
                write!(out, "  {}", note.text)?;
            }
            writeln!(out)?;
            rows.push((subject, row));
        }
        let Some((&(_, a), others)) = rows.split_first() else { continue };
        for (other, b) in others {
            writeln!(
                out,
                "{:<18}{:>8}  {:<15}{:>9.2}x{:>9.2}x{:>9.2}x{:>11.2}x{:>10.2}x{:>10.2}x{:>11.2}x",
                "",
                "ratio to",
                other,
                a.operations_per_second / b.operations_per_second,
                a.p50_ms / b.p50_ms,
                a.p99_ms / b.p99_ms,
                a.server_cpu_us / b.server_cpu_us,
                a.resident_mib / b.resident_mib,
                a.anonymous_mib / b.anonymous_mib,
                a.with_cache_mib / b.with_cache_mib
            )?;
        }
    }
    Ok(())
}

/// Formats the CPU usage of each kind of thread, for one subject and one workload. `what` is the
/// workload's name in the table.
pub fn breakdown(points: &[Point], subject: &str, what: &str) -> String {
    let mut text = String::new();
    let _ = write_breakdown(&mut text, points, subject, what);
    text
}

fn write_breakdown(out: &mut String, points: &[Point], subject: &str, what: &str) -> fmt::Result {
    for (_, clients) in cases(points).into_iter().filter(|(w, _)| *w == what) {
        let measured = select(points, subject, what, clients);
        if measured.is_empty() {
            continue;
        }
        let mut threads: BTreeMap<&str, (f64, f64)> = BTreeMap::new();
        for (name, cpu_us, waits) in measured.iter().flat_map(|m| &m.threads) {
            let sum = threads.entry(name).or_default();
            *sum = (sum.0 + cpu_us, sum.1 + waits);
        }
        let rounds = measured.len() as f64;
        let mut threads: Vec<_> = threads.into_iter().collect();
        threads.sort_by(|a, b| b.1.0.total_cmp(&a.1.0));
        writeln!(out, "{what}, {subject}, {clients} clients, all nodes together:")?;
        writeln!(out, "  {:<16}{:>10}{:>12}  what it does", "thread", "CPU us", "waits")?;
        for (name, (cpu_us, waits)) in threads {
            if cpu_us / rounds >= THREAD_CPU_US_MIN {
                writeln!(
                    out,
                    "  {name:<16}{:>10.1}{:>12.3}  {}",
                    cpu_us / rounds,
                    waits / rounds,
                    duty(name)
                )?;
            }
        }
    }
    Ok(())
}

/// Describes what a Conclave thread does during a put.
fn duty(thread: &str) -> &'static str {
    match thread {
        "conclave-io" => "wire: gRPC",
        "conclave-net" => "consensus and forwarding, and the network between nodes",
        "log" => "log and fsync",
        "apply" => "apply",
        "checkpoint" => "checkpoint",
        _ => "",
    }
}

fn cases(points: &[Point]) -> Vec<(&str, usize)> {
    let mut cases = Vec::new();
    for point in points {
        if !cases.contains(&(point.what.as_str(), point.clients)) {
            cases.push((&point.what, point.clients));
        }
    }
    cases
}

/// The names of all subjects, in the order of measurement.
fn subjects(points: &[Point]) -> Vec<&'static str> {
    let mut subjects = Vec::new();
    for point in points {
        if !subjects.contains(&point.subject) {
            subjects.push(point.subject);
        }
    }
    subjects
}

/// All measurements of a subject with this workload and this number of clients.
fn select<'a>(points: &'a [Point], subject: &str, what: &str, clients: usize) -> Vec<&'a Measured> {
    points
        .iter()
        .filter(|p| p.subject == subject && p.what == what && p.clients == clients)
        .map(|p| &p.measured)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::load::{Meter, Seen};

    fn round(messages: f64) -> Point {
        let mut seen = Seen::new().unwrap();
        seen.answered(Duration::from_millis(1));
        let measured = Meter::start(&[]).unwrap().measured(seen).unwrap();
        let note = Some(Note::of(messages, "messages"));
        let memory = Memory::default();
        Point { subject: "conclave", what: "get".to_owned(), clients: 1, measured, memory, note }
    }

    #[test]
    fn the_table_shows_the_note_with_the_median_figure() {
        let text = table(&[900.0, 1.0, 500.0, 30.0, 2.0].map(round));
        assert!(text.ends_with("  30 messages\n"), "{text}");
    }
}
