//! A running kube-apiserver gets deleted objects back when its store is rewound.

use std::time::Instant;

use anyhow::{Result, ensure};
use conclave_tests::archive::Operator;
use conclave_tests::trial::{Setup, Trial};
use serde_json::json;
use xtask::server::Ports;

use crate::real::kube_apiserver::{MAPS, request};
use crate::real::moving_in::server;
use crate::real::output;
use crate::real::sandbox::Process;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove real: installs and runs programs of other projects"]
async fn deleted_objects_return_without_a_restart() -> Result<()> {
    let (operator, port) = (Operator::new()?, Ports::free(1)[0].client);
    let trial = Trial::start(&operator.setup(Setup::default())).await?;
    let certificates = trial.certificates()?.path("");
    let printed = operator.run(&trial, "store create t7 --credentials=t7")?;
    let mut command = server(&certificates, port)?;
    command.args(printed.split_whitespace().filter(|word| word.starts_with("--etcd-")));
    let mut server = Process::start(&mut command, operator.path("server.log"))?;
    let call = |path: &str, words: &[&str]| output(request(&certificates, port, path)?.args(words));
    let create = |name| call(MAPS, &["--data", &json!({"metadata": {"name": name}}).to_string()]);
    server.wait_until("it is ready", |_| call("readyz", &[]).and_then(|_| create("m1")))?;
    create("m2")?;
    let time = operator.archived(&trial, "t7").await?;
    call(MAPS, &["--request", "DELETE"])?;
    create("later")?;
    ensure!(!call(MAPS, &[])?.contains("\"m1\""));

    let began = Instant::now();
    operator.run(&trial, &format!("archive rewind URL --store=t7 --at={time}"))?;
    let rewound = began.elapsed();
    // The second list comes from the cache of the API server.
    for path in [MAPS.to_owned(), format!("{MAPS}?resourceVersion=0")] {
        server.wait_until("the objects are back", |_| {
            let list = call(&path, &[])?;
            let found = ["\"m1\"", "\"m2\"", "\"later\""].map(|name| list.contains(name));
            ensure!(found == [true, true, false], "{list}");
            Ok(())
        })?;
    }
    println!("the command took {rewound:.1?}; all was back after {:.1?}", began.elapsed());
    create("later").map(drop)
}
