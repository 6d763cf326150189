//! Times each method of the API, with its important options, and prints the worst ratios first.
//!
//! One client makes one call at a time, at a follower. Each setup differs from the first one in
//! one thing, and gets a new cluster of each system.

mod caller;
mod cluster;
mod coordination;
mod copies;
mod data;
mod history;
mod keys;
mod own;
mod site;
mod users;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::{FutureExt as _, LocalBoxFuture};

use self::site::{Row, Site};
use crate::report::middle;
use crate::subject::Subject;

/// The options of `--only calls`.
#[derive(Clone, Debug, clap::Args)]
pub struct Calls {
    /// With `--only calls`: run only these setups.
    #[arg(long, value_delimiter = ',')]
    setups: Vec<Setup>,
    /// With `--only calls`: run only these groups of calls.
    #[arg(long, value_delimiter = ',', value_parser = GROUPS.map(|group| group.0))]
    groups: Vec<String>,
    /// With `--only calls`: use only this share of the keys, events, leases and repetitions.
    #[arg(long, default_value_t = 1.0)]
    share: f64,
}

/// The circumstances of the calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
enum Setup {
    /// gRPC, to a member that has a replica of a named store with 1,000 keys of 256 bytes.
    Base,
    /// The JSON gateway, with HTTP/1.1.
    Json,
    /// The member has no replica. etcd's figure is that of `base`.
    Forwarded,
    /// A million keys of 64 bytes.
    Million,
    /// 60,000 keys of 2 KB, as in Kubernetes.
    Kubernetes,
}

type Run = for<'a> fn(&'a mut Site) -> LocalBoxFuture<'a, Result<()>>;

/// The groups in their order, and whether the stored keys matter to each. `compaction` removes the
/// history, and `members` changes the cluster.
const GROUPS: [(&str, bool, Run); 14] = [
    ("history", true, |site| history::resume(site).boxed_local()),
    ("reads", true, |site| keys::read(site).boxed_local()),
    ("checks", true, |site| cluster::check(site).boxed_local()),
    ("writes", true, |site| keys::write(site).boxed_local()),
    ("batches", true, |site| history::resume_batches(site).boxed_local()),
    ("compaction", true, |site| history::compact(site).boxed_local()),
    ("watches", false, |site| history::follow(site).boxed_local()),
    ("leases", false, |site| coordination::leases(site).boxed_local()),
    ("locks", false, |site| coordination::locks(site).boxed_local()),
    ("tenant", false, |site| own::use_store(site).boxed_local()),
    ("copies", false, |site| copies::copy(site).boxed_local()),
    ("administrator", false, |site| own::administer(site).boxed_local()),
    ("users", false, |site| users::manage(site).boxed_local()),
    ("members", false, |site| cluster::change(site).boxed_local()),
];

impl Setup {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

impl Calls {
    /// Runs the setups, and prints the table.
    ///
    /// # Errors
    /// A call fails, or a whole run of the setup `base` lacks a method.
    pub async fn run(&self, subjects: &[Subject]) -> Result<()> {
        let all = <Setup as clap::ValueEnum>::value_variants();
        let mut medians = BTreeMap::new();
        for &setup in if self.setups.is_empty() { all } else { &self.setups } {
            for subject in subjects.iter().filter(|it| !it.is_etcd() || setup != Setup::Forwarded) {
                let name = format!("{}, {}", subject.name, setup.name());
                eprintln!("{name}");
                let rows = self.measure(subject, setup).await.context(name)?;
                medians.extend(rows.into_iter().map(|(row, times)| {
                    let times = times.iter().map(|time| time.as_secs_f64() * 1e3).collect();
                    ((subject.name, setup, row), middle(times))
                }));
            }
        }
        println!("{}", table(subjects, &medians));
        Ok(())
    }

    async fn measure(
        &self,
        subject: &Subject,
        setup: Setup,
    ) -> Result<BTreeMap<Row, Vec<Duration>>> {
        let mut site = Site::start(subject, setup, self.share).await?;
        let is_large = matches!(setup, Setup::Million | Setup::Kubernetes);
        for (name, uses_keys, run) in GROUPS {
            let is_chosen = self.groups.is_empty() || self.groups.iter().any(|it| it == name);
            let is_needless = match name {
                // The store `default` serves these calls, and is on each member.
                "members" => setup == Setup::Forwarded,
                "tenant" | "copies" | "administrator" => setup != Setup::Base || subject.is_etcd(),
                _ => false,
            };
            if is_chosen && (uses_keys || !is_large) && !is_needless {
                run(&mut site).await.context(name)?;
            }
        }
        let times = site.times.take();
        if setup == Setup::Base && self.groups.is_empty() && !subject.is_etcd() {
            let known = Vec::from_iter(times.keys().map(|row| row.0));
            let lacks = |path: &&&str| known.iter().all(|name| !path.ends_with(name));
            let lacking = Vec::from_iter(conclave_api::METHODS.iter().filter(lacks));
            ensure!(lacking.is_empty(), "these methods have no row: {lacking:?}");
        }
        Ok(times)
    }
}

/// `medians` has the milliseconds of each row, by the name of the subject.
fn table(subjects: &[Subject], medians: &BTreeMap<(&str, Setup, Row), f64>) -> String {
    let mut lines = Vec::new();
    for subject in subjects.iter().filter(|it| !it.is_etcd()) {
        let peer = subjects.iter().find(|it| it.is_etcd() && it.tls == subject.tls);
        for (&(name, setup, row), own) in medians.iter().filter(|it| it.0.0 == subject.name) {
            let of_etcd = if setup == Setup::Forwarded { Setup::Base } else { setup };
            let etcd = peer.and_then(|peer| medians.get(&(peer.name, of_etcd, row)));
            let beside = etcd.map_or("- | -".to_owned(), |it| format!("{it:.3} | {:.2}", own / it));
            let (method, options, setup) = (row.0, row.1, setup.name());
            let line = format!("| {name} | {method} | {options} | {setup} | {own:.3} | {beside} |");
            lines.push((etcd.map_or(0.0, |etcd| own / etcd), line));
        }
    }
    lines.sort_by(|a, b| b.0.total_cmp(&a.0));
    let head = "| subject | method | options | setup | ms | etcd, ms | ratio |\n\
                |---|---|---|---|---|---|---|";
    lines.into_iter().fold(head.to_owned(), |table, (_, line)| table + "\n" + &line)
}
