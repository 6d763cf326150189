//! Tests the archive and the commands after everyday mishaps. The clusters have TLS and users.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use conclave_api::etcdserverpb::{AuthUserDeleteRequest, auth_client::AuthClient};
use conclave_tests::{
    access::{DEFAULT, NAMELESS, PASSWORD, STORE, USER},
    archive::Operator,
    processes::OPERATOR,
    trial::{Setup, Trial},
};
use testbed::{set_clock_error, until};

use super::archive::{PATIENCE, SHOP, fails, number, start};
use super::timelines::moment;

#[testbed::test]
async fn an_emptied_archive_is_reported_and_filled_again() -> Result<()> {
    let operator = Operator::new()?;
    let (trial, [idle, bank]) = start(&operator).await?;
    let run = |words: &str| operator.run(&trial, words);
    // This store has no further upload that could notice the loss.
    run("store set tenant --archive-interval=24h")?;
    idle.put("n", "1").await?;
    run("archive copy URL none --store=tenant --at=latest --dry-run")?;
    fs::rename(operator.path("archive"), operator.path("gone"))?;
    bank.put("n", "2").await?;
    until("status reports the gap", async || fails(run("status"), "got a gap").is_ok()).await;
    operator.archived(&trial, "shop,bank,default").await?;
    run("archive rewind URL --store=tenant,bank --at=latest")?;
    ensure!([number(&idle).await?, number(&bank).await?] == [1, 2]);
    Ok(())
}

#[testbed::test]
async fn access_that_has_just_ended_does_not_return_with_a_restore() -> Result<()> {
    let operator = Operator::new()?;
    let mut setup = operator.setup(Setup { nodes: Some(3), ..Setup::default() });
    setup.flags.push("--archive-interval=24h".to_owned());
    let mut trial = Trial::start(&setup).await?;
    operator.run(&trial, "store create shop --credentials=shop")?;
    operator.run(&trial, "store rotate shop --credentials=new")?;
    trial.certificates()?.adopt(SHOP, &operator.path(SHOP))?;
    trial.certificates()?.adopt("new", &operator.path("new"))?;
    let upload = "archive copy URL a,b --store=shop,tenant --at=latest --dry-run";
    testbed::retry("the archive begins", async || operator.run(&trial, upload)).await;
    operator.run(&trial, "store revoke shop --except=new/authority.crt")?;
    // No command of Conclave waits for this change.
    let password_hashes = || {
        let _ = fs::remove_file(operator.path("default.db"));
        operator.run(&trial, "archive export URL default.db --store=default --at=latest")?;
        let saved = fs::read(operator.path("default.db"))?;
        anyhow::Ok(saved.windows(4).filter(|start| matches!(start, [b'$', b'2', _, b'$'])).count())
    };
    let hashes = password_hashes()?;
    let mut auth = AuthClient::new(trial.target(0, DEFAULT).channel(PATIENCE)?);
    auth.user_delete(AuthUserDeleteRequest { name: USER.to_owned() }).await?;
    until("the archive lacks the user", async || password_hashes().is_ok_and(|left| left < hashes))
        .await;

    trial.cluster.servers_mut().iter_mut().try_for_each(|server| server.kill())?;
    trial.nodes().try_for_each(|node| fs::remove_dir_all(trial.data_dir(node)))?;
    trial.restart_ended()?;
    operator.run(&trial, "archive restore URL")?;
    let client = |certificate| trial.client_of(trial.endpoints(), certificate);
    client("new")?.with_timeout(PATIENCE).get("n").await?;
    ensure!(client(SHOP)?.with_timeout(Duration::from_secs(2)).get("n").await.is_err());
    let login = client(NAMELESS)?.as_user(USER, PASSWORD).get("n").await;
    fails(login.map_err(Into::into), "authentication failed")
}

#[testbed::test]
async fn a_slow_clock_does_not_let_a_rewind_keep_a_later_write() -> Result<()> {
    let operator = Operator::new()?;
    let mut trial = Trial::start(&operator.setup(Setup::default())).await?;
    // With one replica, the store cannot get another leader.
    operator.run(&trial, "store create bank --replicas=1")?;
    let slow = trial.replicas("bank").await?[0];
    let server = &mut trial.cluster.servers_mut()[slow];
    server.kill()?;
    set_clock_error(server.name(), -600);
    let blamed = format!("{} has a clock", server.name());
    trial.restart_ended()?;
    let bank = trial.client()?.in_store("bank")?.with_timeout(PATIENCE);
    operator.run(&trial, "archive copy URL none --store=bank --at=latest --dry-run")?;
    bank.put("n", "1").await?;
    let rewind = format!("archive rewind URL --store=bank --at={}", moment().await);
    bank.put("n", "2").await?;

    let status = format!("status --endpoints={}", trial.endpoints()[slow]);
    let status = operator.run(&trial, &status).unwrap_or_else(|error| error.to_string());
    ensure!(status.contains(&blamed) && status.matches("has a clock").count() == 1, "{status}");
    operator.run(&trial, &rewind)?;
    ensure!(number(&bank).await? == 1, "the rewind has kept the later write");

    // Nobody outvotes the clock of the operator.
    set_clock_error(OPERATOR, 600);
    let rewind = rewind.replace("bank", STORE) + " --dry-run";
    fails(operator.run(&trial, &rewind), "behind this machine")?;
    operator.run(&trial, &(rewind + " --members-clock")).map(drop)
}

#[testbed::test]
async fn only_a_flag_admits_a_former_tenant_or_deletes_all_stores() -> Result<()> {
    let operator = Operator::new()?;
    let trial = Trial::start(&Setup { nodes: Some(1), ..Setup::default() }).await?;
    let run = |words: &str| operator.run(&trial, words);
    run("store create shop --credentials=shop")?;
    trial.certificates()?.adopt(SHOP, &operator.path(SHOP))?;
    run("store delete shop")?;
    fails(run("store create shop --credentials=shop"), "--reuse-credentials")?;
    run("store create shop --credentials=new")?;
    fails(run("store rotate shop --credentials=shop"), "--reuse-credentials")?;
    let former = || trial.client_of(trial.endpoints(), SHOP);
    ensure!(former()?.with_timeout(Duration::from_secs(2)).get("n").await.is_err());
    run("store delete shop")?;
    run("store create shop --credentials=shop --reuse-credentials")?;
    former()?.get("n").await?;

    fs::write(operator.path("none.yaml"), "stores: []")?;
    fails(run("store apply -f none.yaml --prune --dry-run"), "--allow-empty")?;
    fails(run("store apply -f none.yaml --prune"), "--allow-empty")?;
    ensure!(run("store apply -f none.yaml --prune --allow-empty")?.contains("2 deleted"));
    Ok(())
}
