//! Names the limits that have recently refused requests of a store.

use std::collections::BTreeMap;

use conclave_catalog::DEFAULT;
use conclave_fair::Limit;

use super::{Case, Kind};

impl Case<'_> {
    pub(super) fn refusals(&mut self) {
        let mut members = BTreeMap::<&str, Vec<u64>>::new();
        for view in self.views {
            for limit in &view.usage.limits {
                members.entry(limit).or_default().push(view.member);
            }
        }
        for (limit, members) in members {
            let remedy = match Limit::ALL.iter().find(|known| known.name() == limit) {
                // The full store or the full disk has a problem of its own.
                Some(Limit::Quota | Limit::Disk) => continue,
                Some(Limit::Connections | Limit::Watches) if self.store.id != DEFAULT.0 => {
                    &format!(
                        "Find the client that opens so many, or raise the limit: `conclave store \
                         set {} --max-{limit}=NUMBER`",
                        self.store.name
                    )
                }
                Some(Limit::Memory) => {
                    "Let the clients list in pages, or raise --memory-limit. `conclave store top \
                     --sort=memory` shows who uses the memory."
                }
                Some(Limit::Keys) => "Delete and compact keys, raise --memory-limit, or add nodes.",
                Some(Limit::Answers) => "Find the clients that do not read their answers.",
                Some(Limit::Logins) => "Let the clients keep their tokens, or use certificates.",
                _ => "Let the clients send less at once. See docs/operations/limits.md.",
            };
            let members = self.reports.names.of(members);
            let cause =
                format!("The limit {limit} has refused requests in the last minute, on {members}.");
            self.add(Kind::Refusals, cause, remedy);
        }
    }
}
