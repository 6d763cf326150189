//! Checks that the objects of the Helm chart fit together, and that the node accepts the chart's
//! settings.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use conclave_node::config::CONCLAVE_VERSION;
use serde_json::{Value as Json, json};
use xtask::workspace;

use super::configuration;
use super::helm::{Helm, file, folder, in_upgrade};
use super::metrics::test_rules;
use crate::yaml::{list, parse, word};

/// Settings that change the chart's objects or their contents.
fn cases() -> Vec<Json> {
    let secret = json!({ "secureTransport": true, "existingSecret": "certificates" });
    let encrypted = json!({ "secureTransport": true });
    let automatic = json!({ "secureTransport": true, "useAutoTLS": true });
    let user = json!({ "create": true, "rootPassword": "a \"b\"" });
    let stores = json!([{ "name": "a", "quota-bytes": "2Gi" }]);
    let volume = json!({ "name": "more", "emptyDir": {} });
    vec![
        json!({}),
        numbers(),
        json!({
            "enabled": true,
            "startFromSnapshot": { "enabled": true, "existingClaim": "a", "snapshotFilename": "b" },
        }),
        json!({ "replicaCount": 5, "initialClusterState": "existing", "rejoin": true }),
        json!({ "auth": { "client": secret, "peer": secret, "rbac": user }, "stores": stores }),
        json!({ "stores": stores, "pruneStores": true, "giveUpStores": ["b"] }),
        managed_with(json!({ "peerAuthority": "switch" })),
        json!({ "auth": { "client": automatic, "peer": automatic, "rbac": user } }),
        json!({
            "auth": {
                "client": encrypted,
                "peer": encrypted,
                "rbac": { "create": true, "existingSecret": "root" }
            },
            "certManager": {
                "enabled": true, "issuerRef": { "name": "ca" }, "extraDnsNames": ["*.a.example"]
            },
        }),
        json!({
            "auth": {
                "client": {
                    "secureTransport": true,
                    "existingSecret": "c",
                    "enableAuthentication": true
                },
                "rbac": user,
                "token": {
                    "type": "jwt",
                    "privateKey": { "existingSecret": "jwt", "filename": "rsa-pkcs8.key" }
                },
            },
        }),
        json!({
            "backup": { "enabled": true },
            "archive": { "url": "s3://b/p", "existingSecret": "keys", "keep": "30d" },
            "autoCompactionRetention": 8,
            "persistence": { "storageClass": "-", "annotations": { "a": "b" } },
        }),
        json!({
            "backup": { "enabled": true, "existingClaim": "shared" },
            "persistence": { "enabled": false },
            "pdb": { "maxUnavailable": 1 },
            "podAntiAffinityPreset": "hard",
        }),
        json!({
            "metrics": {
                "serviceMonitor": { "enabled": true, "additionalLabels": { "a": "b" } },
                "prometheusRule": { "enabled": true, "rules": [{ "alert": "Mine", "expr": "up" }] },
                "dashboard": { "enabled": true },
            },
            "commonLabels": { "team": "a" },
            "commonAnnotations": { "b": "c" },
        }),
        json!({
            "service": {
                "type": "LoadBalancer", "nodePorts": { "client": 32379 },
                "annotations": { "a": "b" },
                "loadBalancerSourceRanges": ["10.0.0.0/8"],
            },
            "networkPolicy": { "allowExternal": false, "extraIngress": [{ "from": [] }] },
            "image": { "registry": "example.org", "digest": "sha256:00", "pullSecrets": ["a"] },
            "resources": { "limits": { "memory": "1Gi" } },
            "extraEnvVars": [{ "name": "CONCLAVE_SNAPSHOT_COUNT", "value": "1000" }],
            "extraEnvVarsSecret": "more",
            "extraVolumes": [volume],
            "extraVolumeMounts": [{ "name": "more", "mountPath": "/more" }],
            "persistentVolumeClaimRetentionPolicy": { "enabled": true },
        }),
    ]
}

/// Certificates from cert-manager for both ports, with further settings of `certManager`.
pub(crate) fn managed_with(mut settings: Json) -> Json {
    settings["enabled"] = json!(true);
    settings["issuerRef"] = json!({ "name": "ca" });
    let encrypted = json!({ "secureTransport": true });
    json!({ "auth": { "client": encrypted, "peer": encrypted }, "certManager": settings })
}

/// Numbers in the places of texts. Helm reads all numbers of a file as floating-point numbers.
fn numbers() -> Json {
    json!({
        "autoCompactionMode": "revision",
        "autoCompactionRetention": 1e6,
        "initialClusterToken": 2e6,
        "auth": { "rbac": { "create": true, "rootPassword": 3e6 } },
        "backup": { "enabled": true, "keep": 4e6, "size": 5e6, "storageClass": "6000000" },
        "extraEnvVars": [{ "name": "CONCLAVE_QUOTA_BACKEND_BYTES", "value": 7e6 }],
        "podAnnotations": { "a": 8e6 },
        "image": { "tag": 9e6 },
        "terminationGracePeriodSeconds": 1e7,
        "pdb": { "maxUnavailable": 0 },
    })
}

fn names(values: &[Json]) -> BTreeSet<&str> {
    values.iter().map(|value| word(value, "/name")).collect()
}

/// Whether a selector finds pods with these labels.
fn selects(selector: &Json, labels: &Json) -> bool {
    let Some(wanted) = selector.as_object() else { return false };
    !wanted.is_empty() && wanted.iter().all(|(name, value)| labels.get(name) == Some(value))
}

/// Checks the references between the parts of a pod.
fn check_pod(object: &Json) -> Result<()> {
    let pod = &object["spec"]["template"]["spec"];
    let mut volumes = names(list(pod, "/volumes"));
    let claims = list(object, "/spec/volumeClaimTemplates");
    volumes.extend(claims.iter().map(|claim| word(claim, "/metadata/name")));
    for container in list(pod, "/containers") {
        let mounted = names(list(container, "/volumeMounts"));
        ensure!(mounted == volumes, "the container mounts {mounted:?}, the pod has {volumes:?}");
        for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
            let port = word(container, &format!("/{probe}/httpGet/port"));
            let ports = names(list(container, "/ports"));
            ensure!(port.is_empty() || ports.contains(port), "{probe} uses an unknown port");
        }
    }
    Ok(())
}

/// Checks that a node accepts the settings of each pod. When the node parses the settings, it reads
/// the key that signs tokens. So this test replaces the Kubernetes secret with a key from the
/// node's test data.
fn check_settings(members: &Json) -> Result<()> {
    let name = word(members, "/metadata/name");
    let count = members["spec"]["replicas"].as_u64().context("no replicas")?;
    let variables = list(members, "/spec/template/spec/containers/0/env");
    let keys = workspace::root().join("crates/tokens/testdata/jwt");
    for number in 0..count {
        let pod = format!("{name}-{number}");
        let own = variables.iter().filter(|variable| variable["name"] != "POD_NAME");
        let own = own.map(|variable| {
            let value = word(variable, "/value").replace("$(POD_NAME)", &pod);
            let value = value.replace("/etc/conclave/token", &keys.to_string_lossy());
            let field = word(variable, "/valueFrom/fieldRef/fieldPath");
            let zone = field.replace("metadata.labels['topology.kubernetes.io/zone']", "east");
            (word(variable, "/name").to_owned(), value + &zone)
        });
        let config = configuration(own)?;
        ensure!(config.name == pod && config.initial_cluster.len() as u64 == count, "{config:?}");
        ensure!(config.zone.as_deref() == Some("east"), "the zone is {:?}", config.zone);
        let secret = word(members, "/spec/template/spec/containers/0/envFrom/0/secretRef/name");
        let days = config.archive.map(|archive| archive.keep.as_secs() / 86_400);
        ensure!(days == (secret == "keys").then_some(30), "the archive keeps {days:?} days");
    }
    Ok(())
}

fn check(objects: &[Json]) -> Result<()> {
    let found = |kind: &str| objects.iter().find(|object| object["kind"] == kind);
    let members = found("StatefulSet").context("no members")?;
    let labels = &members["spec"]["template"]["metadata"]["labels"];
    let ports = names(list(members, "/spec/template/spec/containers/0/ports"));
    let mut seen = BTreeSet::new();
    for object in objects {
        let (kind, name) = (word(object, "/kind"), word(object, "/metadata/name"));
        ensure!(!name.is_empty() && seen.insert((kind, name)), "{kind} {name:?} is there twice");
        let selector = match kind {
            "Service" => &object["spec"]["selector"],
            "NetworkPolicy" => &object["spec"]["podSelector"]["matchLabels"],
            "StatefulSet" | "PodDisruptionBudget" => &object["spec"]["selector"]["matchLabels"],
            "ServiceMonitor" => {
                let selector = &object["spec"]["selector"]["matchLabels"];
                let services = objects.iter().filter(|object| object["kind"] == "Service");
                let scraped = services.filter(|it| selects(selector, &it["metadata"]["labels"]));
                ensure!(scraped.count() == 1, "Prometheus must scrape each member once");
                continue;
            }
            "Job" => {
                check_pod(object)?;
                let options = &list(object, "/spec/template/spec/containers/0/args")[1..];
                let is_joined = |option: &Json| word(option, "").contains('=');
                ensure!(
                    !options.iter().any(is_joined),
                    "older versions of curl refuse {options:?}"
                );
                continue;
            }
            _ => continue,
        };
        ensure!(selects(selector, labels), "{kind} {name} does not select the members");
        for port in list(object, "/spec/ports") {
            ensure!(ports.contains(word(port, "/targetPort")), "{name}: unknown port {port}");
        }
    }
    ensure!(seen.contains(&("Service", word(members, "/spec/serviceName"))), "no names for pods");
    check_pod(members)?;
    check_settings(members)
}

#[test]
fn the_objects_of_the_chart_fit_together() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    for values in cases() {
        let objects = helm.render(&folder(), &values)?;
        check(&objects).with_context(|| values.to_string())?;
    }
    Ok(())
}

#[test]
fn raise_feature_level_is_accepted_and_changes_nothing() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    let usual = helm.render(&folder(), &json!({}))?;
    assert!(usual.iter().all(|object| object["kind"] != "Job"));
    for is_on in [false, true] {
        assert_eq!(helm.render(&folder(), &json!({ "raiseFeatureLevel": is_on }))?, usual);
    }
    Ok(())
}

#[test]
fn numbers_keep_their_digits() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    let text = Json::Array(helm.render(&folder(), &numbers())?).to_string();
    for millions in 1..=9 {
        assert!(text.contains(&format!("{millions}000000\"")), "{millions} million: {text}");
    }
    assert!(text.contains(r#""maxUnavailable":0"#), "{text}");
    Ok(())
}

/// Settings that lack another setting or would have no effect, each with a part of its error.
fn refusals() -> Vec<(Json, &'static str)> {
    let client = |settings: Json| json!({ "auth": { "client": settings } });
    let with_tls = |mut settings: Json| {
        settings["secureTransport"] = json!(true);
        client(settings)
    };
    let managed = |mut values: Json| {
        values["certManager"] = json!({ "enabled": true });
        values
    };
    let key = json!({ "privateKey": { "existingSecret": "a" } });
    let unchecked =
        json!({ "existingSecret": "a", "caFilename": "", "enableAuthentication": true });
    let shared = json!({
        "backup": { "enabled": true, "existingClaim": "a" },
        "startFromSnapshot": { "enabled": true, "existingClaim": "a", "snapshotFilename": "b" },
    });
    let mut without_root = with_tls(json!({ "existingSecret": "a", "enableAuthentication": true }));
    without_root["stores"] = json!([{ "name": "a", "client-ca": [] }]);
    let mut open_peers = without_root.clone();
    open_peers["auth"]["rbac"] = json!({ "create": true, "rootPassword": "a" });
    vec![
        (without_root, "needs auth.rbac.create"),
        (open_peers, "needs auth.peer.secureTransport"),
        (client(json!({ "enableAuthentication": true })), "needs auth.client.secureTransport"),
        (client(json!({ "useAutoTLS": true })), "needs auth.client.secureTransport"),
        (json!({ "auth": { "peer": { "existingSecret": "a" } } }), "auth.peer.secureTransport"),
        (with_tls(json!({ "useAutoTLS": true, "enableAuthentication": true })), "authority"),
        (with_tls(json!({ "useAutoTLS": true, "existingSecret": "a" })), "only one of"),
        (with_tls(unchecked), "auth.client.caFilename"),
        (managed(with_tls(json!({ "existingSecret": "a" }))), "only one of"),
        (managed(with_tls(json!({}))), "certManager.issuerRef.name"),
        (managed(json!({})), "needs auth.client.secureTransport"),
        (json!({ "certManager": { "extraDnsNames": ["a"] } }), "needs certManager.enabled"),
        (json!({ "certManager": { "peerAuthority": "separate" } }), "for both ports"),
        (managed_with(json!({ "peerIssuerRef": { "name": "ca" } })), "must differ"),
        (
            managed_with(json!({ "peerIssuerRef": { "name": "a" }, "peerAuthority": "shared" })),
            "has no effect",
        ),
        (json!({ "auth": { "rbac": { "rootPassword": "a" } } }), "need auth.rbac.create"),
        (json!({ "auth": { "token": key } }), "needs auth.token.type=jwt"),
        (json!({ "startFromSnapshot": { "snapshotFilename": "a" } }), "all or none"),
        (json!({ "stores": [{ "name": 7 }] }), "in quotes"),
        (json!({ "stores": [{ "name": "a", "credentials": "a" }] }), "store rotate"),
        (json!({ "stores": [{ "name": "a", "clientCA": [] }] }), "enableAuthentication"),
        (
            json!({ "stores": [{ "name": "a", "client-ca": [] }], "pruneStores": true }),
            "would revoke all credentials of a",
        ),
        (json!({ "giveUpStores": ["a"] }), "giveUpStores needs stores"),
        (shared, "new back-ups would replace"),
        (json!({ "enabled": false }), "condition: conclave.enabled"),
        (json!({ "initialClusterToken": 12_345_678_901_234_568.0 }), "in quotes"),
        (json!({ "auth": { "peer": { "secureTransport": true } } }), "auth.peer.existingSecret"),
        (json!({ "auth": { "rbac": { "create": true } } }), "auth.rbac.rootPassword"),
        (json!({ "auth": { "token": { "type": "jwt" } } }), "auth.token.privateKey.existingSecret"),
    ]
}

#[test]
fn settings_that_cannot_work_are_refused() {
    let Some(helm) = Helm::find() else { return };
    for (values, reason) in refusals() {
        let error = format!("{:#}", helm.render(&folder(), &values).unwrap_err());
        assert!(error.contains(reason), "{error}");
    }
}

/// The paths of all settings in `values.yaml` or in its schema.
fn paths(value: &Json, is_schema: bool, path: &str, into: &mut BTreeSet<String>) {
    let fields = if is_schema { &value["properties"] } else { value };
    match fields.as_object().filter(|fields| !fields.is_empty()) {
        Some(fields) => fields
            .iter()
            .for_each(|(name, field)| paths(field, is_schema, &format!("{path}.{name}"), into)),
        None => {
            into.insert(path.to_owned());
        }
    }
}

#[test]
fn the_schema_describes_all_settings_and_no_others() -> Result<()> {
    let schema =
        serde_json::from_str(&std::fs::read_to_string(folder().join("values.schema.json"))?)?;
    let (mut described, mut existing) = (BTreeSet::new(), BTreeSet::new());
    paths(&schema, true, "", &mut described);
    paths(&file("values.yaml")?, false, "", &mut existing);
    // Helm itself adds the object `global`, and the chart does not use it.
    assert!(described.remove(".global"));
    // Only a parent chart sets `enabled`. A default would override the parent's tags.
    assert!(described.remove(".enabled"));
    // The chart of 0.2.0 accepts this setting, which has no effect.
    assert!(described.remove(".raiseFeatureLevel"));
    // The schema does not list the fields of some objects, because Kubernetes defines these fields.
    existing.retain(|path| !described.iter().any(|open| path.starts_with(&format!("{open}."))));
    let missing: Vec<_> = existing.difference(&described).collect();
    assert!(missing.is_empty(), "not in the schema: {missing:?}");
    let defaults = file("values.yaml")?;
    let unknown =
        described.iter().filter(|path| defaults.pointer(&path.replace('.', "/")).is_none());
    assert_eq!(unknown.collect::<Vec<_>>(), [""; 0]);
    Ok(())
}

#[test]
fn the_chart_installs_the_version_of_this_workspace() -> Result<()> {
    assert_eq!(file("Chart.yaml")?["appVersion"], CONCLAVE_VERSION);
    Ok(())
}

/// Helm treats a misspelt name as a setting without a value.
#[test]
fn the_templates_use_only_settings_that_exist() -> Result<()> {
    let mut defaults = file("values.yaml")?;
    defaults["enabled"] = json!(true);
    let names = defaults.to_string();
    for entry in std::fs::read_dir(folder().join("templates"))? {
        let text = std::fs::read_to_string(entry?.path())?;
        let actions = text.split("{{").skip(1).filter_map(|rest| rest.split("}}").next());
        let code = actions.filter(|it| !it.contains("/*")).flat_map(|it| it.split('"').step_by(2));
        for word in code.flat_map(|it| it.split(|c: char| !c.is_alphanumeric() && c != '.')) {
            if let Some((_, path)) = word.split_once(".Values") {
                ensure!(defaults.pointer(&path.replace('.', "/")).is_some(), "no setting {word}");
            }
            // Other paths start at a variable, so only their single names can be checked.
            for name in word.split('.').skip(1).filter(|it| it.starts_with(char::is_lowercase)) {
                let quoted = format!("{name:?}");
                ensure!(names.contains(&quoted) || text.contains(&quoted), "no setting {word}");
            }
        }
    }
    Ok(())
}

#[test]
fn the_chart_works_as_a_subchart() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    let parent = tempfile::tempdir()?;
    workspace::copy_dir(&folder(), &parent.path().join("charts/conclave"))?;
    let subchart = json!({
        "name": "conclave", "version": "*", "alias": "my_DB", "condition": "my_DB.enabled"
    });
    let about = json!({
        "apiVersion": "v2", "name": "app", "version": "1.0.0", "dependencies": [subchart]
    });
    std::fs::write(parent.path().join("Chart.yaml"), about.to_string())?;
    let values = |enabled: bool| json!({ "my_DB": { "enabled": enabled }, "global": { "a": "b" } });
    assert!(helm.render(parent.path(), &values(false))?.is_empty());
    let objects = helm.render(parent.path(), &values(true))?;
    assert!(objects.iter().all(|object| word(object, "/metadata/name").starts_with("db-my-db")));
    check(&objects)
}

fn spec(objects: &[Json], kind: &str) -> Result<Json> {
    Ok(objects.iter().find(|it| it["kind"] == kind).context("no such object")?["spec"].clone())
}

#[test]
fn a_drain_leaves_each_store_its_quorum() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    for (values, limits) in [
        (json!({ "replicaCount": 2 }), json!([0, null])),
        (json!({ "replicaCount": 5 }), json!([1, null])),
        (json!({ "pdb": { "minAvailable": "80%" } }), json!([null, "80%"])),
    ] {
        let budget = spec(&helm.render(&folder(), &values)?, "PodDisruptionBudget")?;
        assert_eq!(json!([budget["maxUnavailable"], budget["minAvailable"]]), limits);
    }
    Ok(())
}

#[test]
fn no_setting_lets_kubernetes_end_two_members_at_once() {
    let Some(helm) = Helm::find() else { return };
    let rolling = |limit: Json| json!({ "rollingUpdate": { "maxUnavailable": limit } });
    for (members, name, setting, is_refused) in [
        (3, "pdb", json!({ "maxUnavailable": 3 }), true),
        (5, "pdb", json!({ "maxUnavailable": "2" }), true),
        (3, "pdb", json!({ "maxUnavailable": "34%" }), true),
        (3, "pdb", json!({ "maxUnavailable": "33%" }), false),
        (3, "pdb", json!({ "maxUnavailable": 3, "create": false }), false),
        (1, "pdb", json!({ "maxUnavailable": "100%" }), false),
        (3, "pdb", json!({ "minAvailable": 0 }), true),
        (3, "pdb", json!({ "minAvailable": 1 }), true),
        (3, "pdb", json!({ "minAvailable": "51%" }), false),
        (5, "pdb", json!({ "minAvailable": "51%" }), true),
        (5, "pdb", json!({ "minAvailable": "51%", "maxUnavailable": 1 }), false),
        (3, "updateStrategy", rolling(json!(3)), true),
        (3, "updateStrategy", rolling(json!("100%")), true),
        (3, "updateStrategy", rolling(json!(1)), false),
        (3, "updateStrategy", json!({ "rollingUpdate": { "partition": 2 } }), false),
        (3, "updateStrategy", json!({ "type": "OnDelete", "rollingUpdate": null }), false),
        (3, "updateStrategy", json!({ "rollingUpdate": null }), false),
        (3, "updateStrategy", json!({ "type": "Recreate" }), true),
        (3, "readinessProbe", json!({ "enabled": false }), true),
    ] {
        let values = json!({ "replicaCount": members, name: setting });
        match helm.render(&folder(), &values) {
            Ok(_) => assert!(!is_refused, "{values}"),
            Err(error) => {
                let names_setting = error.to_string().contains(&format!("{name}."));
                assert!(is_refused && names_setting, "{values}: {error}");
            }
        }
    }
}

/// `survivors::rollouts` tests what this probe answers.
#[test]
fn the_readiness_probe_holds_a_rollout() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    let members = spec(&helm.render(&folder(), &json!({}))?, "StatefulSet")?;
    let path = word(&members, "/template/spec/containers/0/readinessProbe/httpGet/path");
    assert_eq!(path, "/readyz?rollout");
    Ok(())
}

#[test]
fn the_job_gives_up_only_the_stores_of_the_setting() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    for (given_up, flags) in
        [(json!([]), json!([])), (json!(["7", "default"]), json!(["--give-up", "7,default"]))]
    {
        let values = json!({ "stores": [{ "name": "a" }], "giveUpStores": given_up });
        let job = spec(&helm.render(&folder(), &values)?, "Job")?;
        assert_eq!(list(&job, "/template/spec/containers/0/args")[4..], *list(&flags, ""));
    }
    Ok(())
}

#[test]
fn a_rollout_can_pause_after_each_member() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    let objects = helm.render(&folder(), &json!({ "minReadySeconds": 20 }))?;
    assert_eq!(spec(&objects, "StatefulSet")?["minReadySeconds"], 20);
    Ok(())
}

#[test]
fn the_recipe_for_azure_labels_the_pods() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    let page = std::fs::read_to_string(folder().join("README.md"))?;
    let recipe = page.split("```").find(|block| block.contains("az://")).context("no recipe")?;
    let values = parse(recipe.trim_start_matches("yaml"))?;
    let pod = &spec(&helm.render(&folder(), &values[0])?, "StatefulSet")?["template"];
    assert_eq!(pod["metadata"]["labels"]["azure.workload.identity/use"], "true");
    assert_eq!(pod["spec"]["serviceAccountName"], "conclave");
    Ok(())
}

/// Renders an upgrade. Each letter of `pods` is a pod that is ready, down, terminating or missing.
/// With `u`, it runs but is unready. With `x`, it does so after the removal of its member.
fn upgrade(helm: &Helm, pods: &str, mut values: Json) -> Result<Vec<Json>> {
    let chart = in_upgrade("_upgrade.tpl", &[r#"lookup "v1" "Pod" $.Release.Namespace"#])?;
    for (number, state) in pods.chars().enumerate() {
        let ready = if "rt".contains(state) { "True" } else { "False" };
        let phase = if state == 'd' { "waiting" } else { "running" };
        let container = json!({
            "name": "conclave",
            "state": { phase: { "startedAt": "now" } },
            "lastState": { "terminated": { "exitCode": if state == 'x' { 4 } else { 1 } } },
        });
        let pod = json!({
            "metadata": { "deletionTimestamp": if state == 't' { "now" } else { "" } },
            "status": {
                "conditions": [{ "type": "Ready", "status": ready }],
                "containerStatuses": [container],
            },
        });
        let name = format!("db-conclave-{number}");
        values["global"][name] = if state == 'm' { json!({}) } else { pod };
    }
    helm.render(chart.path(), &values)
}

#[test]
fn an_upgrade_restarts_no_ready_member_while_another_is_down() {
    let Some(helm) = Helm::find() else { return };
    for (pods, values, is_refused) in [
        ("rrr", json!({}), false),
        ("rdr", json!({}), true),
        ("rur", json!({}), true),
        ("rtr", json!({}), true),
        ("rmr", json!({}), true),
        ("rrd", json!({}), false),
        ("ddd", json!({}), false),
        ("rrrm", json!({ "replicaCount": 4 }), false),
        ("rdr", json!({ "updateStrategy": { "type": "OnDelete" } }), false),
        ("rdr", json!({ "checkBeforeUpgrade": false }), false),
    ] {
        match upgrade(&helm, pods, values) {
            Ok(_) => assert!(!is_refused, "{pods}"),
            Err(error) => {
                let names_pod = error.to_string().contains("db-conclave-1 is not ready");
                assert!(is_refused && names_pod, "{pods}: {error}");
            }
        }
    }
}

#[test]
fn an_upgrade_takes_away_only_the_pods_of_removed_members() {
    let Some(helm) = Helm::find() else { return };
    for (pods, values, serving) in [
        ("rrrrr", json!({}), Some(4)),
        ("rrrrd", json!({}), Some(3)),
        ("rrrdr", json!({}), Some(4)),
        ("rrrmr", json!({}), Some(4)),
        ("rrrr", json!({ "updateStrategy": { "type": "OnDelete" } }), Some(3)),
        ("rrr", json!({ "replicaCount": 1 }), Some(2)),
        ("rrru", json!({}), Some(3)),
        ("rrrdx", json!({}), None),
        ("rdd", json!({ "replicaCount": 1 }), None),
        ("rrr", json!({ "replicaCount": 1, "checkBeforeUpgrade": false }), None),
    ] {
        match (upgrade(&helm, pods, values), serving) {
            (Ok(_), None) => {}
            (Err(error), Some(number)) => {
                let text = format!("db-conclave-{number} is still a member");
                assert!(error.to_string().contains(&text), "{pods}: {error}");
            }
            (outcome, _) => panic!("{pods}: {:?}", outcome.map(drop)),
        }
    }
}

/// A ResourceQuota for CPU and memory refuses each pod with a container, also an init container,
/// that lacks a request or a limit.
#[test]
fn all_containers_pass_a_resource_quota_if_the_members_have_resources() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    let amounts = json!({ "cpu": "1", "memory": "1Gi" });
    let mut checked = BTreeSet::new();
    for mut values in cases() {
        values["resources"] = json!({ "requests": amounts, "limits": amounts });
        for object in helm.render(&folder(), &values)? {
            let pod = &object["spec"]["template"]["spec"];
            for container in list(pod, "/containers").iter().chain(list(pod, "/initContainers")) {
                for path in ["/requests/cpu", "/requests/memory", "/limits/cpu", "/limits/memory"] {
                    let amount = container["resources"].pointer(path);
                    ensure!(amount.is_some(), "{} lacks {path}", container["name"]);
                }
                checked.insert(word(container, "/name").to_owned());
            }
        }
    }
    assert_eq!(Vec::from_iter(checked), ["conclave", "restore", "stores", "users"]);
    Ok(())
}

/// The command refuses a repeated flag.
#[test]
fn a_further_flag_of_the_restore_replaces_that_of_the_chart() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    let restore = json!({
        "enabled": true, "existingClaim": "a", "snapshotFilename": "b",
        "extraArgs": ["--data-dir=/other"],
    });
    let objects = helm.render(&folder(), &json!({ "startFromSnapshot": restore }))?;
    let words = objects.iter().flat_map(|it| list(it, "/spec/template/spec/initContainers/0/args"));
    let directories = words.filter_map(|word| word.as_str()?.strip_prefix("--data-dir="));
    assert_eq!(Vec::from_iter(directories), ["/other"]);
    Ok(())
}

/// Prometheus has no target for a pod that is Pending or gone. If all members are missing, only a
/// rule that knows the release can notice it.
#[test]
fn an_alert_fires_if_prometheus_has_no_member_of_the_release() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    let on = json!({ "enabled": true });
    let values = json!({ "metrics": { "serviceMonitor": on, "prometheusRule": on } });
    let dir = tempfile::tempdir()?;
    let rules = spec(&helm.render(&folder(), &values)?, "PrometheusRule")?;
    std::fs::write(dir.path().join("rules.yaml"), rules.to_string())?;
    let member = |service: &str, values: &str| {
        let series = format!(r#"conclave_build_info{{namespace="prod",service="{service}"}}"#);
        json!({ "series": series, "values": values })
    };
    let firing = r#"count by (alertname) (ALERTS{alertstate="firing"})"#;
    let gone = json!({ "labels": r#"{alertname="ConclaveClusterMissing"}"#, "value": 1 });
    let cases = json!({
        "rule_files": ["rules.yaml"],
        "tests": [{
            "interval": "1m",
            "input_series": [member("db-conclave-headless", "1x10 stale"), member("other", "1x30")],
            "promql_expr_test": [
                { "expr": firing, "eval_time": "10m", "exp_samples": [] },
                { "expr": firing, "eval_time": "20m", "exp_samples": [gone] },
            ],
        }],
    });
    std::fs::write(dir.path().join("cases.yaml"), cases.to_string())?;
    test_rules(&dir.path().join("cases.yaml"))
}

/// Each pod can reach a port that no network policy limits.
#[test]
fn only_the_monitoring_reaches_the_metrics() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    let namespaces = |names: &[&str]| {
        let key = "kubernetes.io/metadata.name";
        let expression = json!({ "key": key, "operator": "In", "values": names });
        json!([{ "namespaceSelector": { "matchExpressions": [expression] } }])
    };
    let own = json!([{ "ipBlock": { "cidr": "10.1.0.0/16" } }]);
    let monitor = json!({ "enabled": true, "namespace": "watch" });
    for (values, sources) in [
        (json!({}), namespaces(&["prod", "monitoring"])),
        (
            json!({ "metrics": { "serviceMonitor": monitor } }),
            namespaces(&["prod", "monitoring", "watch"]),
        ),
        (json!({ "networkPolicy": { "metricsFrom": own } }), own.clone()),
    ] {
        let policy = spec(&helm.render(&folder(), &values)?, "NetworkPolicy")?;
        let mut rules = list(&policy, "/ingress").iter();
        let rule = rules.find(|rule| rule["ports"][0]["port"] == "metrics").context("no rule")?;
        assert_eq!(rule["from"], sources, "{values}");
    }
    Ok(())
}
