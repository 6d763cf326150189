//! Checks that a way back gives the data that was asked for, under the present users and above all
//! earlier revisions, or else refuses. No command has an optional flag unless a refusal names it.

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use conclave_api::{
    conclave::v1::{self as pb, tenants_client::TenantsClient},
    etcdserverpb::{AuthUserDeleteRequest, auth_client::AuthClient},
};
use conclave_client::{Client, Get, Revision, Watch, WatchError};
use conclave_tests::{
    access::{DEFAULT, NAMELESS, PASSWORD, ROOT, STORE, USER},
    archive::Operator,
    trial::{Setup, Trial},
};
use testbed::{Speed, Work, retry, set_speed};
use tokio::time::{sleep, timeout};

use super::archive::{PATIENCE, fails, number};
use super::timelines::moment;

/// Three nodes that upload only on demand, and a client of the store `bank`.
async fn start(operator: &Operator) -> Result<(Trial, Client)> {
    let mut setup = operator.setup(Setup { nodes: Some(3), ..Setup::default() });
    setup.flags.push("--archive-interval=24h".to_owned());
    let trial = Trial::start(&setup).await?;
    operator.run(&trial, "store create bank")?;
    let bank = trial.client()?.in_store("bank")?.with_timeout(PATIENCE);
    bank.put("n", "1").await?;
    upload(operator, &trial).await;
    Ok((trial, bank))
}

async fn upload(operator: &Operator, trial: &Trial) {
    sleep(Duration::from_secs(2)).await;
    let words = "archive copy URL x,y --store=bank,tenant --at=latest --dry-run";
    retry("an upload", async || operator.run(trial, words)).await;
}

fn kill_all(trial: &mut Trial) -> Result<()> {
    trial.cluster.servers_mut().iter_mut().try_for_each(|server| server.kill())
}

fn lose_all(trial: &mut Trial) -> Result<()> {
    kill_all(trial)?;
    trial.nodes().try_for_each(|node| fs::remove_dir_all(trial.data_dir(node)))?;
    trial.restart_ended()
}

async fn write_ten(store: &Client) -> Result<()> {
    for n in 2..=11 {
        store.put("n", n.to_string()).await?;
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

async fn revision(store: &Client) -> Result<Revision> {
    Ok(store.read(Get::new("n")).await?.revision)
}

/// Fails unless a client that has seen `last` must read all keys again.
async fn is_above(store: &Client, last: Revision) -> Result<()> {
    ensure!(revision(store).await? > last, "the revision is below {last:?}");
    let resumed = timeout(PATIENCE, store.watch(Watch::new("n").after(last)).next()).await?;
    ensure!(matches!(resumed, Err(WatchError::Compacted { .. })), "{resumed:?}");
    Ok(())
}

async fn delete_user(trial: &Trial, store: &str) -> Result<()> {
    let mut auth = AuthClient::new(trial.target(0, store).channel(PATIENCE)?);
    auth.user_delete(AuthUserDeleteRequest { name: USER.to_owned() }).await?;
    Ok(())
}

/// Whether a client without a user, and whether [`USER`] can read a store.
async fn admitted(trial: &Trial, store: &str) -> Result<[bool; 2]> {
    let root = trial.client()?.in_store(store)?.with_timeout(PATIENCE);
    root.get("n").await.context("root is locked out")?;
    let client = trial.client_of(trial.endpoints(), NAMELESS)?.in_store(store)?;
    Ok([client.get("n").await.is_ok(), client.as_user(USER, PASSWORD).get("n").await.is_ok()])
}

#[testbed::test]
async fn a_time_that_a_crash_has_left_in_doubt_is_refused_with_one_that_is_exact() -> Result<()> {
    let operator = Operator::new()?;
    let (mut trial, bank) = start(&operator).await?;
    write_ten(&bank).await?;
    let time = moment().await;
    kill_all(&mut trial)?;
    trial.restart_ended()?;
    upload(&operator, &trial).await;
    let mut refusal = String::new();
    for words in ["export URL bank.db", "copy URL old", "rewind URL"] {
        let said = operator.run(&trial, &format!("archive {words} --store=bank --at={time}"));
        refusal = said.err().with_context(|| format!("{words} gives old data"))?.to_string();
    }
    let (_, later) = refusal.split_once("after it that can be restored is ").context("no time")?;
    bank.put("n", "12").await?;
    operator.run(&trial, &format!("archive rewind URL --store=bank --at={}", &later[..24]))?;
    ensure!(number(&bank).await? == 11);
    operator.run(&trial, &format!("archive rewind URL --store=bank --at={time} --tolerance=5m"))?;
    ensure!(number(&bank).await? == 1);
    let again = operator.run(&trial, &format!("archive rewind URL --store=bank --at={time}"));
    ensure!(again.is_err(), "older data passes for that of the moment: {again:?}");
    Ok(())
}

#[testbed::test]
async fn a_member_that_has_missed_writes_does_not_date_them() -> Result<()> {
    let operator = Operator::new()?;
    let (mut trial, bank) = start(&operator).await?;
    let absent = (trial.leader_of("bank").await? + 1) % 3;
    trial.cluster.servers_mut()[absent].kill()?;
    write_ten(&bank).await?;
    let time = moment().await;
    kill_all(&mut trial)?;
    trial.restart_ended()?;
    upload(&operator, &trial).await;
    let rewound = operator.run(&trial, &format!("archive rewind URL --store=bank --at={time}"));
    ensure!(number(&bank).await? == 11, "{rewound:?}");
    Ok(())
}

#[testbed::test]
async fn a_leader_that_cannot_apply_does_not_call_the_archive_complete() -> Result<()> {
    let operator = Operator::new()?;
    let mut trial = Trial::start(&operator.setup(Setup::default())).await?;
    operator.run(&trial, "store create bank")?;
    operator.archived(&trial, "bank").await?;
    let leader = trial.leader_of("bank").await?;
    let machine = trial.cluster.servers()[leader].name().to_owned();
    let follower = vec![trial.endpoints().swap_remove((leader + 1) % 3)];
    set_speed(&machine, Work::Apply, Speed::HANGS);
    trial.client_of(follower, ROOT)?.in_store("bank")?.put("n", "1").await?;
    let time = moment().await;
    for (name, speed) in [("a", Speed::HANGS), ("b", Speed::delay(Duration::ZERO))] {
        set_speed(&machine, Work::Apply, speed);
        sleep(Duration::from_secs(2)).await;
        let export = format!("archive export URL {name}.db --store=bank --at={time} --json");
        match operator.run(&trial, &export) {
            Ok(said) => ensure!(said.contains("\"revision\":2"), "{said}"),
            refused => fails(refused, "does not have the moment")?,
        }
    }
    Ok(())
}

#[testbed::test]
async fn a_time_separates_two_writes_that_are_milliseconds_apart() -> Result<()> {
    let operator = Operator::new()?;
    let (trial, bank) = start(&operator).await?;
    let mut times = Vec::new();
    for n in 2..6 {
        bank.put("n", n.to_string()).await?;
        sleep(Duration::from_millis(3)).await;
        times.push((n, Operator::now()));
        sleep(Duration::from_millis(3)).await;
    }
    let unarchived = format!("archive export URL bank.db --store=bank --at={}", times[3].1);
    fails(operator.run(&trial, &unarchived), "does not have the moment")?;
    for (n, time) in times {
        operator.run(&trial, &format!("archive copy URL c{n} --store=bank --at={time}"))?;
        ensure!(number(&bank.in_store(&format!("c{n}"))?).await? == n);
    }
    Ok(())
}

#[testbed::test]
async fn unchanged_means_that_the_store_has_the_wanted_keys_now() -> Result<()> {
    let operator = Operator::new()?;
    let (mut trial, bank) = start(&operator).await?;
    let time = moment().await;
    bank.put("n", "2").await?;
    let rewind = format!("archive rewind URL --store=bank --at={time}");
    operator.run(&trial, &rewind)?;
    for compacts in [false, true] {
        ensure!(operator.run(&trial, &rewind)?.contains("unchanged"));
        bank.delete("n").await?;
        if compacts {
            bank.compact(revision(&bank).await?).await?;
        }
        let said = operator.run(&trial, &rewind)?;
        ensure!(number(&bank).await? == 1, "{said}");
    }

    let copy = format!("archive copy URL old --store=bank --at={time}");
    operator.run(&trial, &copy)?;
    ensure!(operator.run(&trial, &copy)?.contains("unchanged"));
    bank.in_store("old")?.put("n", "3").await?;
    fails(operator.run(&trial, &copy), "conclave store delete old")?;

    upload(&operator, &trial).await;
    lose_all(&mut trial)?;
    operator.run(&trial, "archive restore URL --store=default,bank")?;
    bank.put("n", "4").await?;
    // The rest of an interrupted restore does not depend on the stores that are in use.
    ensure!(operator.run(&trial, "archive restore URL")?.contains("kept"));
    fails(operator.run(&trial, "archive restore URL"), "conclave store delete bank")
}

#[testbed::test]
async fn each_restore_of_back_ups_continues_above_all_earlier_revisions() -> Result<()> {
    let operator = Operator::new()?;
    let directory = format!("--backup-dir={}", operator.path("saved").display());
    let flags = vec![directory, "--backup-interval=1s".to_owned()];
    // One node is enough, because only the files of the back-ups matter.
    let lost = Trial::start(&Setup { nodes: Some(1), flags, ..Setup::default() }).await?;
    operator.run(&lost, "store create bank")?;
    let bank = lost.client()?.in_store("bank")?;
    bank.put("n", "1").await?;
    sleep(Duration::from_secs(5)).await;
    fs::rename(operator.path("saved"), operator.path("lost"))?;
    write_ten(&bank).await?;
    let mut last = revision(&bank).await?;
    for _ in 0..2 {
        let new = Trial::start(&Setup { nodes: Some(1), ..Setup::default() }).await?;
        operator.run(&new, "store restore lost")?;
        let bank = new.client()?.in_store("bank")?;
        is_above(&bank, last).await?;
        last = bank.put("n", "2").await?;
    }
    Ok(())
}

#[testbed::test]
async fn older_data_under_an_earlier_name_never_lowers_the_revision() -> Result<()> {
    let operator = Operator::new()?;
    let (trial, bank) = start(&operator).await?;
    let run = |words: &str| operator.run(&trial, words);
    run("snapshot save bank.db --store=bank")?;
    let time = moment().await;
    let copy = format!("archive copy URL bank --store=17 --at={time}");
    for (words, purged) in [
        (&*copy, Some(17)),
        ("store create bank --snapshot=bank.db", Some(18)),
        ("store create bank --snapshot=bank.db", None),
    ] {
        let last = bank.put("n", "2").await?;
        run("store delete bank")?;
        if let Some(id) = purged {
            retry("a purge", async || run(&format!("store purge {id}"))).await;
        }
        run(words)?;
        is_above(&bank, last).await.context(words.to_owned())?;
    }
    run("store create exact --snapshot=bank.db --bump-revision=0")?;
    ensure!(revision(&bank.in_store("exact")?).await? == Revision(2));

    run("store replace bank bank.db")?;
    run("store delete bank")?;
    fails(run("store undelete 20"), "--new-name")?;
    run("store undelete 20 --new-name=aside")?;
    run("store delete aside")?;
    fails(run("store undelete 20 --new-name=bank"), "--new-name")
}

#[testbed::test]
async fn no_way_back_admits_a_deleted_user_or_switches_the_users_off() -> Result<()> {
    let operator = Operator::new()?;
    let (mut trial, bank) = start(&operator).await?;
    let open = moment().await;
    operator.run(&trial, "snapshot save open.db --store=bank")?;
    trial.require_users("bank").await?;
    let with_user = moment().await;
    operator.run(&trial, "snapshot save closed.db --store=bank")?;
    operator.run(&trial, "store create fresh")?;
    operator.run(&trial, "store replace fresh closed.db")?;
    ensure!(admitted(&trial, "fresh").await? == [false, true], "a fresh store drops the users");
    delete_user(&trial, "bank").await?;
    for (words, store) in [
        (format!("archive copy URL a --store=bank --at={open}"), "a"),
        (format!("archive rewind URL --store=bank --at={with_user}"), "bank"),
        (format!("archive rewind URL --store=bank --at={open}"), "bank"),
        (format!("archive copy URL b --store=bank --at={with_user}"), "b"),
        ("store replace bank open.db".to_owned(), "bank"),
    ] {
        operator.run(&trial, &words)?;
        ensure!(admitted(&trial, store).await? == [false; 2], "{words}");
    }
    let old = format!("archive rewind URL --store=bank --at={with_user} --old-users");
    operator.run(&trial, &old)?;
    ensure!(admitted(&trial, "bank").await? == [false, true]);

    // Nothing asks for the upload of this change.
    let time = moment().await;
    upload(&operator, &trial).await;
    delete_user(&trial, "bank").await?;
    sleep(Duration::from_secs(3)).await;
    lose_all(&mut trial)?;
    operator.run(&trial, &format!("archive restore URL --store=default,bank --at={time}"))?;
    ensure!(admitted(&trial, "bank").await? == [false; 2] && number(&bank).await? == 1);
    Ok(())
}

#[testbed::test]
async fn a_store_without_a_quorum_keeps_the_newest_known_users() -> Result<()> {
    let operator = Operator::new()?;
    let setup = operator.setup(Setup { nodes: Some(5), ..Setup::default() });
    let mut trial = Trial::start(&setup).await?;
    operator.run(&trial, "node undrain n4")?;
    for (store, replicas) in [("three", 3), ("one", 1), ("lost", 1)] {
        operator.run(&trial, &format!("store create {store} --replicas={replicas}"))?;
        trial.wait_for_moves().await?;
        let time = operator.archived(&trial, store).await?;
        operator.run(&trial, &format!("snapshot save {store}.db --store={store}"))?;
        trial.require_users(store).await?;
        delete_user(&trial, store).await?;
        operator.archived(&trial, store).await?;
        for node in trial.replicas(store).await?.into_iter().take(2) {
            trial.cluster.servers_mut()[node].kill()?;
        }
        sleep(Duration::from_secs(5)).await;
        let replace = format!("store replace {store} {store}.db --force");
        let rewind = format!("archive rewind URL --store={store} --at={time} --force");
        if store == "lost" {
            fails(operator.run(&trial, &replace), "--old-users")?;
            operator.run(&trial, &format!("{replace} --old-users"))?;
            return Ok(());
        }
        operator.run(&trial, if store == "three" { &replace } else { &rewind })?;
        trial.restart_ended()?;
        ensure!(admitted(&trial, store).await? == [false; 2], "{store}");
    }
    Ok(())
}

#[testbed::test]
async fn a_change_of_users_during_a_rewind_is_not_lost() -> Result<()> {
    let operator = Operator::new()?;
    let trial = Trial::start(&Setup { nodes: Some(3), ..Setup::default() }).await?;
    operator.run(&trial, "snapshot save tenant.db --store=tenant")?;
    let mut first = pb::TenantPiece::default();
    first.hold = true;
    first.settings.get_or_insert_default().origin.get_or_insert_default().replaces = 16;
    let piece = first.piece.get_or_insert_default();
    piece.blob = fs::read(operator.path("tenant.db"))?.into();
    piece.store.get_or_insert_default().name = STORE.to_owned();
    let mut tenants = TenantsClient::new(trial.target(0, DEFAULT).channel(PATIENCE)?);
    let held = tenants.create_from_snapshot(futures::stream::iter([first])).await?.into_inner();
    delete_user(&trial, STORE).await?;
    let mut request = pb::ReplaceRequest::default();
    request.ids = vec![held.store.context("no store")?.id];
    fails(tenants.replace(request).await.map_err(Into::into), "repeat")?;
    operator.run(&trial, "store replace tenant tenant.db")?;
    ensure!(admitted(&trial, STORE).await? == [false; 2]);
    Ok(())
}
