//! The state machine of a shard. `conclave-shard` adds the locks and the votes.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_hashring::{KeyHash, jump};
use conclave_shard::{BoxError, Keys};
use rmp_serde::{from_slice, to_vec};

pub(crate) const SHARDS_AT_FIRST: u32 = 3;
/// The reason for which a shard rejects an account that is not in it.
pub(crate) const MOVED: &str = "the account moves to another shard";

pub(crate) type Amounts = BTreeMap<String, i64>;

/// What one shard does in a transaction.
#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) enum Part {
    /// Adds to each account, and returns the new balances.
    Add(Amounts),
    /// Returns all balances.
    List,
    /// Returns the number of shards, as far as this shard knows.
    Count,
    /// Raises this number of shards by one. The shard then rejects the accounts of the new shard.
    Grow(u32),
    /// Removes the accounts that move to the new shard.
    Give(Amounts),
    /// Gives the new shard its accounts. Before that, it rejects all accounts.
    Take(Amounts),
}

/// When the count rises, an account either stays in its shard or moves to the new one.
pub(crate) fn shard_of(account: &str, count: u32) -> u32 {
    jump(KeyHash::of(account.as_bytes()), count)
}

pub(crate) fn run(shard: u32, keys: &mut Keys<'_>, part: &[u8]) -> Result<Bytes, BoxError> {
    let count = keys.get("count")?.map_or(Ok(SHARDS_AT_FIRST), |count| from_slice(&count))?;
    let is_here = |name: &String| shard_of(name, count) == shard;
    let mut balances = Amounts::new();
    match from_slice(part)? {
        Part::Add(changes) if changes.keys().all(is_here) => balances = add(keys, changes)?,
        Part::Add(_) => return Err(MOVED.into()),
        Part::List => {
            for (key, balance) in keys.list("/")? {
                balances.insert(str::from_utf8(&key[1..])?.to_owned(), from_slice(&balance)?);
            }
        }
        Part::Count => return Ok(to_vec(&count)?.into()),
        Part::Grow(expected) if count == expected => {
            if keys.list("/")?.iter().map(|(key, _)| key.len() + 10).sum::<usize>() > 2 << 20 {
                return Err("the accounts are too many to move in one log entry".into());
            }
            keys.put("count", to_vec(&(count + 1))?)?;
        }
        Part::Give(moved) => moved.keys().try_for_each(|name| keys.remove(format!("/{name}")))?,
        Part::Take(moved) if count <= shard => {
            add(keys, moved)?;
            keys.put("count", to_vec(&(shard + 1))?)?;
        }
        Part::Grow(_) | Part::Take(_) => return Err("the shards are changing".into()),
    }
    Ok(to_vec(&balances)?.into())
}

fn add(keys: &mut Keys<'_>, mut amounts: Amounts) -> Result<Amounts, BoxError> {
    for (name, amount) in &mut amounts {
        let key = format!("/{name}");
        let before: i64 = keys.get(&key)?.map_or(Ok(0), |balance| from_slice(&balance))?;
        let after = before.checked_add(*amount).filter(|after| *after >= 0 || name == "bank");
        *amount = after.ok_or_else(|| format!("{name} has {before}"))?;
        if *amount != before {
            keys.put(key, to_vec(amount)?)?;
        }
    }
    Ok(amounts)
}
