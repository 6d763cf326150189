//! Tests `conclave import`.

mod addresses;
mod follow;
mod running;
mod twin;

use std::time::Duration;

use conclave_client::{LeaseId, Put};

use self::running::{Running, assert_equal, client, keys};
use crate::commands::cluster::{Cluster, conclave};

const HOUR: Duration = Duration::from_secs(3600);

#[testbed::test]
async fn a_copy_has_all_keys_and_leases_and_needs_consent_for_other_data() {
    let (from, to) = (Cluster::advertised(1, |_| {}).await, Cluster::advertised(1, |_| {}).await);
    let (source, target) = (client(&from), client(&to));
    source.grant(LeaseId(7), HOUR).await.unwrap();
    source.grant(LeaseId(8), 2 * HOUR).await.unwrap();
    for at in 0..300 {
        source.put(format!("key/{at}"), "value").await.unwrap();
    }
    source.write(Put::new("leased", "1").with_lease(LeaseId(7))).await.unwrap();
    // Both values are close to the size limit of a transaction. The key that records the import's
    // position fits into the same transaction as `large`, but not into the same transaction as
    // `larger`.
    for (key, bytes) in [("large", (3 << 19) - 9000), ("larger", (3 << 19) - 500)] {
        source.put(key, vec![b'v'; bytes]).await.unwrap();
    }
    let (code, errors) = Running::start(&from, &to, "").end().await;
    assert_eq!((code, &*errors), (0, ""));
    assert_eq!(assert_equal(&source, &target).await, 305);

    // A second import would overwrite what clients have written to the target since the first
    // import. So it must fail without `--overwrite`.
    target.put("own", "1").await.unwrap();
    source.delete("key/5").await.unwrap();
    let (code, errors) = Running::start(&from, &to, "").end().await;
    assert_eq!((code, errors.lines().count()), (1, 1), "{errors}");
    assert!(errors.contains("already has data") && errors.contains("--overwrite"), "{errors}");
    assert!(target.get("own").await.unwrap().is_some());
    let (code, errors) = Running::start(&from, &to, "--overwrite --prefix key/").end().await;
    assert_eq!((code, &*errors), (0, ""));
    assert_eq!(target.get("key/5").await.unwrap(), None);
    assert!(target.get("own").await.unwrap().is_some(), "it does not have the prefix");
    let line = format!("import --from {} --endpoints {}", from.endpoint(0), to.endpoint(0));
    let shown = conclave(&format!("{line} --overwrite")).await;
    assert_eq!((shown.code, &*shown.errors), (0, ""));
    assert!(shown.output.ends_with("of the source\n"), "{shown:?}");
    assert_equal(&source, &target).await;
    from.shutdown().await;
    to.shutdown().await;
}

#[testbed::test]
async fn a_prefix_limits_the_copy() {
    let (from, to) = (Cluster::advertised(1, |_| {}).await, Cluster::advertised(1, |_| {}).await);
    let (source, target) = (client(&from), client(&to));
    target.put("own", "1").await.unwrap();
    for key in ["a", "b/1", "b/2", "c"] {
        source.put(key, "1").await.unwrap();
    }
    let mut running = Running::start(&from, &to, "--prefix b/ --follow");
    running.until(|line| line["state"] == "following").await;
    for key in ["b", "b/3", "b0"] {
        source.put(key, "1").await.unwrap();
    }
    // Before the import ends, it copies all changes that were made before the interrupt.
    running.interrupt();
    assert_eq!(running.end().await, (0, String::new()));
    let copied: Vec<_> = keys(&target).await.into_iter().map(|kv| kv.key).collect();
    assert_eq!(copied, ["b/1", "b/2", "b/3", "own"]);

    // A prefix that matches no source keys is probably a mistake. So the import prints a message,
    // and keeps the target's keys with this prefix.
    let (code, errors) = Running::start(&from, &to, "--prefix d/").end().await;
    assert!(code == 0 && errors.contains("no keys with the prefix \"d/\""), "{errors}");
    let (code, errors) = Running::start(&from, &to, "--prefix own --overwrite").end().await;
    assert!(code == 1 && errors.contains("no keys with the prefix \"own\""), "{errors}");
    assert!(target.get("own").await.unwrap().is_some());
    from.shutdown().await;
    to.shutdown().await;
}

#[testbed::test]
async fn wrong_addresses_are_named_by_their_flags() {
    let cluster = Cluster::advertised(1, |_| {}).await;
    let here = cluster.endpoint(0);
    // This listener accepts connections but never answers.
    let listener = testbed::listen(0);
    let silent = listener.local_addr().unwrap();
    for (line, code, hint) in [
        (format!("import --endpoints {here}"), 2, "--from is missing"),
        (format!("import --endpoints {here} --from {here} --until-idle 5s"), 2, "--follow"),
        (format!("import --endpoints {here} --from {here} --from-cert c.pem"), 2, "--from-key"),
        (format!("import --endpoints {here} --from {here}"), 1, "the same cluster"),
        (
            format!("import --endpoints {here} --from {silent}"),
            1,
            "check --from, and whether it needs https",
        ),
        (format!("import --endpoints {silent} --from {here}"), 1, "check --endpoints"),
    ] {
        let shown = conclave(&line).await;
        assert_eq!(
            (shown.code, crate::commands::cluster::messages(&shown.errors).lines().count()),
            (code, 1),
            "{line}: {shown:?}"
        );
        assert!(shown.errors.contains(hint), "{line}: {shown:?}");
    }
    cluster.shutdown().await;
}
