//! Formats the report as text.

use conclave_admin::output::{bytes, table};
use conclave_api::conclave::v1 as pb;

use super::Report;

/// Maximum number of rows in each table of key prefixes, clients or stores.
const BUSY_MAX: usize = 10;

/// The size and the colours of the output.
#[derive(Clone, Copy, Debug)]
pub(super) struct Style {
    /// Maximum number of characters in a line.
    pub(super) columns: usize,
    /// Maximum number of lines.
    pub(super) lines: usize,
    pub(super) has_colour: bool,
}

impl Style {
    /// The style of output that does not go to a terminal.
    pub(super) const PLAIN: Self =
        Self { columns: usize::MAX, lines: usize::MAX, has_colour: false };
}

/// The importance of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Colour {
    Normal,
    Title,
    Well,
    Warning,
    Critical,
}

impl Colour {
    /// The number that selects this colour in a terminal.
    fn code(self) -> &'static str {
        match self {
            Self::Normal => "0",
            Self::Title => "1",
            Self::Well => "32",
            Self::Warning => "33",
            Self::Critical => "31",
        }
    }
}

/// The lines to show, each with its colour.
#[derive(Debug, Default)]
pub(super) struct View(Vec<(Colour, String)>);

/// Escapes control characters, which a terminal could interpret, and replaces invalid UTF-8.
pub(crate) fn shown(text: &[u8]) -> String {
    let shown =
        |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    String::from_utf8_lossy(text).chars().map(shown).collect()
}

pub(super) fn rate(per_second: f64) -> String {
    let digits = usize::from(per_second < 10.0);
    format!("{per_second:.digits$}")
}

pub(super) fn millis(micros: u32) -> String {
    match micros {
        0 => "-".to_owned(),
        _ => format!("{:.1} ms", f64::from(micros) / 1_000.0),
    }
}

/// Wraps a text at its spaces. A word longer than `columns` gets its own line.
fn wrapped(text: &str, columns: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let line = lines.last().map_or(0, |line| line.chars().count());
        match lines.last_mut() {
            Some(last) if line == 0 => last.push_str(word),
            Some(last) if line + 1 + word.chars().count() <= columns => {
                last.push(' ');
                last.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

impl View {
    pub(super) fn of_error(error: &str) -> Self {
        let mut view = Self::default();
        view.add(Colour::Critical, format!("No answer: {}", shown(error.as_bytes())));
        view
    }

    pub(super) fn of(Report { now, busy, series }: &Report) -> Self {
        let mut view = Self::default();
        let members = now.members.len();
        match now.problems.len() {
            0 => view
                .add(Colour::Well, format!("All is well: {members} of {members} members serve.")),
            1 => view.add(Colour::Title, "1 problem:"),
            count => view.add(Colour::Title, format!("{count} problems:")),
        }
        for problem in &now.problems {
            view.problem(&problem.severity, &problem.what, &problem.remedy);
        }
        for note in &now.notes {
            view.problem("note", &note.what, &note.remedy);
        }
        view.members(now, series);
        view.rates(
            ["PREFIX", "READS/S", "WRITES/S"],
            busy.prefixes
                .iter()
                .map(|busy| (shown(&busy.prefix), busy.reads_per_second, busy.writes_per_second)),
        );
        view.rates(
            ["CLIENT", "READS/S", "WRITES/S"],
            busy.clients
                .iter()
                .map(|busy| (busy.address.clone(), busy.reads_per_second, busy.writes_per_second)),
        );
        // If there is only one store, its load is the load of the whole cluster. So leave out the
        // table of stores.
        let stores = busy.stores.iter().filter(|_| busy.stores.len() > 1);
        view.rates(
            ["STORE", "READS/S", "WRITES/S"],
            stores.map(|busy| (busy.store.clone(), busy.reads_per_second, busy.writes_per_second)),
        );
        view
    }

    pub(super) fn problem(&mut self, severity: &str, what: &str, remedy: &str) {
        let colour = if severity == "critical" { Colour::Critical } else { Colour::Warning };
        self.add(colour, format!("{severity}: {}", shown(what.as_bytes())));
        self.add(Colour::Normal, format!("  {}", shown(remedy.as_bytes())));
    }

    pub(super) fn add(&mut self, colour: Colour, line: impl Into<String>) {
        self.0.push((colour, line.into()));
    }

    pub(super) fn table<const COLUMNS: usize>(
        &mut self,
        titles: [&str; COLUMNS],
        rows: Vec<[String; COLUMNS]>,
    ) {
        if rows.is_empty() {
            return;
        }
        self.add(Colour::Normal, "");
        let all = [vec![titles.map(str::to_owned)], rows].concat();
        for (at, line) in table(&all).lines().enumerate() {
            self.add(if at == 0 { Colour::Title } else { Colour::Normal }, line);
        }
    }

    fn members(&mut self, now: &pb::NowResponse, series: &[pb::SeriesResponse]) {
        let row = |member: &pb::MemberNow| {
            let name = match &*member.name {
                "" => format!("{:x}", member.id),
                name => shown(name.as_bytes()),
            };
            let none = || "-".to_owned();
            let Some(state) = &member.state else {
                return [
                    name,
                    "down".to_owned(),
                    none(),
                    none(),
                    none(),
                    none(),
                    none(),
                    none(),
                    none(),
                ];
            };
            let role = match () {
                () if state.leader_id == member.id => "leader",
                () if member.is_learner => "learner",
                () => "follower",
            };
            let points = series.iter().find(|series| series.member_id == member.id);
            let points = points.map_or(&[][..], |series| &series.points);
            let per_second = |field: fn(&pb::Point) -> u32| {
                let sum: f64 = points.iter().map(|point| f64::from(field(point))).sum();
                if points.is_empty() { none() } else { rate(sum / points.len() as f64) }
            };
            [
                name,
                role.to_owned(),
                state.lag.to_string(),
                per_second(|point| point.reads),
                per_second(|point| point.writes),
                millis(points.iter().map(|point| point.write_p99_us).max().unwrap_or_default()),
                millis(state.sync_p99_us),
                bytes(state.size_bytes),
                state.version.clone(),
            ]
        };
        let titles = [
            "MEMBER",
            "ROLE",
            "LAG",
            "READS/S",
            "WRITES/S",
            "WRITE P99",
            "SYNC P99",
            "SIZE",
            "VERSION",
        ];
        self.table(titles, now.members.iter().map(row).collect());
    }

    fn rates(&mut self, titles: [&str; 3], rows: impl Iterator<Item = (String, f64, f64)>) {
        // Leave out prefixes and clients without recent requests.
        let rows = rows.filter(|(_, reads, writes)| reads + writes >= 0.05).take(BUSY_MAX);
        let rows = rows.map(|(name, reads, writes)| [name, rate(reads), rate(writes)]);
        self.table(titles, rows.collect());
    }

    /// Returns the text with its colours. Long sentences are wrapped, and long table rows are cut
    /// off.
    pub(super) fn text(&self, style: Style) -> String {
        let mut text = String::new();
        let is_sentence =
            |colour| [Colour::Well, Colour::Warning, Colour::Critical].contains(&colour);
        let lines = self.0.iter().flat_map(|(colour, line)| {
            let is_remedy = line.starts_with("  ");
            let lines = match is_sentence(*colour) || is_remedy {
                true => wrapped(line, style.columns),
                false => vec![line.chars().take(style.columns).collect()],
            };
            lines.into_iter().map(|line| (*colour, line))
        });
        for (colour, line) in lines.take(style.lines) {
            if style.has_colour && colour != Colour::Normal {
                text.push_str(&format!("\x1b[{}m{line}\x1b[0m", colour.code()));
            } else {
                text.push_str(&line);
            }
            text.push('\n');
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> Report {
        let state = pb::MemberState { leader_id: 1, version: "1.0.0".into(), ..Default::default() };
        let member = |id: u64| pb::MemberNow {
            id,
            name: format!("n{id}"),
            state: (id < 3).then(|| state.clone()),
            ..Default::default()
        };
        let problem = pb::Problem {
            severity: "critical".to_owned(),
            what: "Member n3 does not answer: refused.".to_owned(),
            remedy: "Start it, or check the network and its log.".to_owned(),
            ..Default::default()
        };
        let point = |reads| pb::Point { reads, write_p99_us: 1_500, ..Default::default() };
        Report {
            now: pb::NowResponse {
                problems: vec![problem],
                members: (1..=3).map(member).collect(),
                ..Default::default()
            },
            busy: pb::BusyResponse {
                prefixes: vec![pb::BusyPrefix {
                    prefix: "\u{1b}[31m/a/\n".into(),
                    reads_per_second: 12.34,
                    writes_per_second: 0.5,
                }],
                ..Default::default()
            },
            series: vec![pb::SeriesResponse { member_id: 1, points: vec![point(10), point(20)] }],
        }
    }

    #[test]
    fn the_plain_text_has_no_colours_and_shows_user_data_as_text() {
        let text = View::of(&report()).text(Style::PLAIN);
        assert!(!text.contains('\x1b'), "{text}");
        for line in [
            "critical: Member n3 does not answer: refused.",
            "n1      leader    0    15       0.0       1.5 ms     -         0 B   1.0.0",
            "n3      down      -    -        -         -          -         -     -",
            "\\u{1b}[31m/a/\\n  12       0.5",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} in\n{text}");
        }
    }

    #[test]
    fn a_narrow_window_wraps_problems_and_cuts_tables() {
        let style = Style { columns: 20, lines: 12, has_colour: true };
        let text = View::of(&report()).text(style);
        assert!(text.contains("\x1b[31mcritical: Member n3\x1b[0m\n"), "{text}");
        let plain = View::of(&report()).text(Style { has_colour: false, ..style });
        assert!(
            plain.lines().count() == 12 && plain.lines().all(|line| line.len() <= 20),
            "{plain}"
        );
        assert!(plain.contains("does not answer:\n"), "{plain}");
    }
}
