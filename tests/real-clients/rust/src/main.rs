//! Does one task with the crate `etcd-client`, and never tries again.
//! `tests/tests/long/real/clients/tasks.rs` describes the tasks, the variables and the output.

#![forbid(unsafe_code)]

use std::time::Duration;
use std::{env, fs};

use etcd_client::{Certificate, Client, ConnectOptions, Identity, LockOptions, TlsOptions};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() {
    if let Err(error) = run().await {
        println!("error: {error}");
    }
}

async fn run() -> Result<()> {
    let mut client = connect().await?;
    let arguments: Vec<String> = env::args().skip(1).collect();
    match &arguments[..] {
        [task, key] if task == "watch" => watch(&mut client, key).await,
        [task, seconds] if task == "lease" => lease(&mut client, seconds.parse()?).await,
        [task, name] if task == "lock" => lock(&mut client, name).await,
        _ => Err("unknown task".into()),
    }
}

async fn connect() -> Result<Client> {
    let file = |variable| -> Result<Vec<u8>> { Ok(fs::read(env::var(variable)?)?) };
    let tls = TlsOptions::new()
        .ca_certificate(Certificate::from_pem(file("CACERT")?))
        .identity(Identity::from_pem(file("CERT")?, file("KEY")?));
    let mut options = ConnectOptions::new().with_tls(tls);
    if let Ok(user) = env::var("LOGIN") {
        options = options.with_user(user, env::var("PASSWORD")?);
    }
    Ok(Client::connect([env::var("ENDPOINTS")?], Some(options)).await?)
}

async fn watch(client: &mut Client, key: &str) -> Result<()> {
    let mut stream = client.watch(key, None).await?;
    while let Some(response) = stream.message().await? {
        if response.canceled() {
            return Err(format!("cancelled: {}", response.cancel_reason()).into());
        }
        if response.created() {
            println!("ready");
        }
        for pair in response.events().iter().filter_map(|event| event.kv()) {
            println!("event {}", pair.mod_revision());
        }
    }
    Err("the stream has ended".into())
}

async fn lease(client: &mut Client, seconds: u32) -> Result<()> {
    let id = client.lease_grant(seconds.into(), None).await?.id();
    let (mut keeper, mut answers) = client.lease_keep_alive(id).await?;
    println!("ready");
    loop {
        keeper.keep_alive().await?;
        if answers.message().await?.ok_or("the stream has ended")?.ttl() <= 0 {
            return Err("the lease has expired".into());
        }
        println!("renewed");
        tokio::time::sleep(Duration::from_secs(seconds.into()) / 3).await;
    }
}

async fn lock(client: &mut Client, name: &str) -> Result<()> {
    let id = client.lease_grant(300, None).await?.id();
    println!("ready");
    client.lock(name, Some(LockOptions::new().with_lease(id))).await?;
    println!("answered");
    Ok(())
}
