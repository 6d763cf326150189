//! `conclave txn`: lists the unfinished transactions across stores. A transaction is unfinished
//! while a store is still waiting for its outcome.

use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run,
    arguments::Arguments,
    connection::block_on,
    output::{Format, table},
    store::client,
};
use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::transactions_client::TransactionsClient;
use serde::Serialize;

pub(super) const LIST: Command = Command {
    name: "txn list",
    operands: &[],
    summary: "List the parts of transactions that stores have prepared. Their keys are locked \
              until the outcome is known.",
    connects: true,
    flags: &[],
    run: Run::Plain(list),
};

/// A prepared part of a transaction, as the JSON output shows it.
#[derive(Serialize)]
struct Part {
    transaction: String,
    store: String,
    /// The store that decides the outcome.
    decided_by: String,
    prepared_ms: u64,
    locks: u64,
    /// The first key that the part has locked. Bytes that are not UTF-8 are replaced.
    first_key: String,
    /// Whether the part's own store has no leader.
    without_leader: bool,
}

#[derive(Serialize)]
struct List {
    parts: Vec<Part>,
    /// The members that did not answer.
    silent_members: Vec<String>,
}

impl From<pb::PreparedPart> for Part {
    fn from(part: pb::PreparedPart) -> Self {
        Self {
            transaction: part.transaction,
            store: part.store,
            decided_by: part.decided_by,
            prepared_ms: part.prepared_ms,
            locks: part.locks,
            first_key: String::from_utf8_lossy(&part.first_key).into_owned(),
            without_leader: part.without_leader,
        }
    }
}

impl Part {
    fn row(&self) -> [String; 6] {
        [
            self.store.clone(),
            self.transaction.clone(),
            format!("{:.1} s", self.prepared_ms as f64 / 1e3),
            match self.without_leader {
                true => {
                    format!("a leader of {}, and the decision of {}", self.store, self.decided_by)
                }
                false => format!("the decision of {}", self.decided_by),
            },
            self.locks.to_string(),
            // Escape the key, because the terminal could interpret its control characters.
            self.first_key.escape_debug().to_string(),
        ]
    }
}

impl List {
    fn text(&self) -> String {
        let header = ["STORE", "TRANSACTION", "PREPARED FOR", "WAITS FOR", "LOCKS", "FIRST KEY"];
        let rows = [header.map(str::to_owned)].into_iter().chain(self.parts.iter().map(Part::row));
        let mut text = table(&rows.collect::<Vec<_>>());
        if !self.silent_members.is_empty() {
            let members = self.silent_members.join(", ");
            text +=
                &format!("These members do not answer, so the list can be incomplete: {members}\n");
        }
        text
    }
}

fn list(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let found = block_on(async {
        let ask =
            |channel, request| async move { TransactionsClient::new(channel).list(request).await };
        Ok(client(arguments).await?.ask(pb::ListTransactionsRequest {}, ask).await?)
    })?;
    let pb::ListTransactionsResponse { parts, silent_members } = found;
    let list = List { parts: parts.into_iter().map(Part::from).collect(), silent_members };
    format.print(&list, || list.text())?;
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_shows_what_each_part_waits_for() {
        let part = pb::PreparedPart {
            transaction: "17.3-8".to_owned(),
            store: "a".to_owned(),
            decided_by: "b".to_owned(),
            prepared_ms: 31_460,
            locks: 2,
            first_key: b"k\x1b"[..].into(),
            without_leader: false,
        };
        let leaderless = Part::from(pb::PreparedPart { without_leader: true, ..part.clone() });
        assert_eq!(leaderless.row()[3], "a leader of a, and the decision of b");
        let list = List { parts: vec![part.into()], silent_members: vec!["n2".to_owned()] };
        assert_eq!(
            list.text(),
            "STORE  TRANSACTION  PREPARED FOR  WAITS FOR          LOCKS  FIRST KEY\n\
             a      17.3-8       31.5 s        the decision of b  2      k\\u{1b}\n\
             These members do not answer, so the list can be incomplete: n2\n"
        );
    }
}
