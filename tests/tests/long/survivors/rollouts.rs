//! Restarts nodes as a StatefulSet does, and asks the readiness probe of the Helm chart.

use testbed::{Speed, Work, set_speed, until, within};
use tokio::time::sleep;

use crate::survivors::site::{SECOND, Site};

const PODS: [&str; 3] = ["db-0", "db-1", "db-2"];
/// Each sync of a sick pod takes this time. The pod still passes `/readyz`.
const SLOW: Speed = Speed::delay(std::time::Duration::from_millis(200));

async fn release() -> Site {
    let site = Site::start_named(PODS.map(str::to_owned).to_vec(), "raft").await;
    site.create("shop", "").await;
    for pod in PODS {
        site.await_probe(pod).await;
    }
    site
}

impl Site {
    async fn ask(&self, pod: &str, path: &str) -> Result<(), String> {
        match self.page(pod, path).await {
            Ok(page) if page.starts_with("HTTP/1.0 200") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    }

    async fn probe(&self, pod: &str) -> Result<(), String> {
        self.ask(pod, "/readyz?rollout").await
    }

    async fn await_probe(&self, pod: &str) {
        until(&format!("{pod} passes its probe"), async || self.probe(pod).await.is_ok()).await;
    }

    /// Checks for a minute that a pod serves, but does not pass its probe for this reason.
    async fn check_held(&self, pod: &str, reason: &str) {
        let is_held = async || {
            let refusal = self.probe(pod).await.unwrap_err();
            refusal.contains(reason) && self.ask(pod, "/readyz").await.is_ok()
        };
        until(&format!("{pod} says: {reason}"), is_held).await;
        for _ in 0..12 {
            sleep(5 * SECOND).await;
            assert!(is_held().await);
        }
    }

    async fn restart(&mut self, pod: &str) {
        self.nodes[pod].terminate();
        within("a pod stops", self.nodes[pod].wait()).await;
        self.start_node(pod, "");
    }

    async fn sicken(&self, pod: &str) {
        set_speed(pod, Work::Log, SLOW);
        until("a sick pod is unready", async || self.probe(pod).await.is_err()).await;
    }
}

#[testbed::test]
async fn a_rollout_waits_beside_a_sick_pod_until_it_is_repaired() {
    let mut site = release().await;
    site.sicken("db-0").await;
    site.check_held("db-0", "this member is sick: the disk of its log").await;
    assert_eq!(site.probe("db-2").await, Ok(()), "a pod that was ready stays so");

    // `kubectl rollout restart` asks nobody before it ends the first pod.
    site.restart("db-2").await;
    site.check_held("db-2", "db-1 must not stop next").await;
    assert_eq!(site.probe("db-1").await, Ok(()));
    site.put("shop", "held").await;

    testbed::heal();
    site.await_probe("db-2").await;
    for pod in ["db-1", "db-0"] {
        site.run_as("cluster/admin", &format!("node ok-to-stop {pod}")).await.unwrap();
        site.restart(pod).await;
        site.await_probe(pod).await;
    }
}

#[testbed::test]
async fn a_rollout_reaches_a_sick_pod_and_stops_there() {
    let mut site = release().await;
    site.sicken("db-1").await;
    site.restart("db-2").await;
    site.await_probe("db-2").await;
    site.restart("db-1").await;
    // The new process needs some seconds to notice its disk, and must not pass meanwhile.
    for _ in 0..60 {
        site.probe("db-1").await.unwrap_err();
        sleep(SECOND / 2).await;
    }
    testbed::heal();
    site.await_probe("db-1").await;
}

#[testbed::test]
async fn the_operator_ends_a_wait_by_deleting_the_next_pod() {
    let mut site = release().await;
    site.kill("db-0").await;
    site.restart("db-2").await;
    site.check_held("db-2", "db-1 must not stop next").await;
    site.restart("db-1").await;
    site.await_probe("db-1").await;
    site.await_probe("db-2").await;
}

#[testbed::test]
async fn no_pod_waits_after_a_start_of_all_or_while_most_are_sick() {
    let mut site = release().await;
    site.kill_all().await;
    for pod in ["db-1", "db-2"] {
        site.start_node(pod, "");
    }
    site.await_probe("db-1").await;
    site.await_probe("db-2").await;

    site.start_node("db-0", "");
    site.await_probe("db-0").await;
    for pod in ["db-0", "db-1"] {
        set_speed(pod, Work::Log, SLOW);
    }
    sleep(30 * SECOND).await;
    for pod in PODS {
        assert_eq!(site.probe(pod).await, Ok(()), "{pod}");
    }
}
