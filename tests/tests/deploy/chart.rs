//! Checks that the objects of the Helm chart fit together, and that the node accepts the chart's
//! settings.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use conclave_node::config::CONCLAVE_VERSION;
use serde_json::{Value as Json, json};
use xtask::{skipped, workspace};

use super::configuration;
use super::render::{RELEASE, file, folder, parse, render};

/// Settings that change the chart's objects or their contents.
fn cases() -> Vec<Json> {
    let secret = json!({ "secureTransport": true, "existingSecret": "certificates" });
    let encrypted = json!({ "secureTransport": true });
    let automatic = json!({ "secureTransport": true, "useAutoTLS": true });
    let user = json!({ "create": true, "rootPassword": "a \"b\"" });
    let volume = json!({ "name": "more", "emptyDir": {} });
    vec![
        json!({}),
        json!({ "replicaCount": 5, "initialClusterState": "existing", "rejoin": true }),
        json!({ "auth": { "client": secret, "peer": secret, "rbac": user } }),
        json!({ "auth": { "client": automatic, "peer": automatic, "rbac": user } }),
        json!({
            "auth": {
                "client": encrypted,
                "peer": encrypted,
                "rbac": { "create": true, "existingSecret": "root" }
            },
            "certManager": { "enabled": true, "issuerRef": { "name": "ca" } },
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

fn list<'a>(value: &'a Json, path: &str) -> &'a [Json] {
    value.pointer(path).and_then(Json::as_array).map_or(&[], Vec::as_slice)
}

fn word<'a>(value: &'a Json, path: &str) -> &'a str {
    value.pointer(path).and_then(Json::as_str).unwrap_or_default()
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
    let keys = workspace::root().join("crates/node/testdata/jwt");
    for number in 0..count {
        let pod = format!("{name}-{number}");
        let own = variables.iter().filter(|variable| variable["name"] != "POD_NAME");
        let own = own.map(|variable| {
            let value = word(variable, "/value").replace("$(POD_NAME)", &pod);
            let value = value.replace("/etc/conclave/token", &keys.to_string_lossy());
            (word(variable, "/name").to_owned(), value)
        });
        let config = configuration(own)?;
        ensure!(config.name == pod && config.initial_cluster.len() as u64 == count, "{config:?}");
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
    for values in cases() {
        let objects = render(&values)?;
        check(&objects).with_context(|| format!("{values:#}\n{:#}", Json::Array(objects)))?;
    }
    Ok(())
}

#[test]
fn settings_without_a_necessary_secret_are_refused() {
    for (values, reason) in [
        (json!({ "auth": { "peer": { "secureTransport": true } } }), "auth.peer.existingSecret"),
        (json!({ "auth": { "rbac": { "create": true } } }), "auth.rbac.rootPassword"),
        (json!({ "auth": { "token": { "type": "jwt" } } }), "auth.token.privateKey.existingSecret"),
    ] {
        let error = format!("{:#}", render(&values).unwrap_err());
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

#[test]
fn helm_renders_the_same_objects_if_it_is_installed() -> Result<()> {
    let Some(helm) = workspace::on_path("helm") else {
        skipped::record("Helm is not installed, so only the tests' own renderer read the chart");
        return Ok(());
    };
    let sorted = |mut objects: Vec<Json>| {
        objects.sort_by_key(|object| {
            (word(object, "/kind").to_owned(), word(object, "/metadata/name").to_owned())
        });
        objects
    };
    for values in cases() {
        let settings = tempfile::NamedTempFile::new()?;
        std::fs::write(settings.path(), values.to_string())?;
        let mut command = Command::new(&helm);
        command.args(["template", RELEASE.0, "--namespace", RELEASE.1, "--values"]);
        let output = command.arg(settings.path()).arg(folder()).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let objects = parse(&String::from_utf8(output.stdout)?)?;
        assert_eq!(sorted(objects), sorted(render(&values)?), "{values:#}");
    }
    Ok(())
}
