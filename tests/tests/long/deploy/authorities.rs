//! Checks which authorities the chart gives to the two ports, with certificates from cert-manager.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use serde_json::{Value as Json, json};

use super::chart::managed_with;
use super::helm::{Helm, folder, in_upgrade};
use crate::yaml::{list, word};

const STEPS: [&str; 4] = ["shared", "trust-both", "switch", "separate"];

fn members(objects: &[Json]) -> Result<&Json> {
    objects.iter().find(|object| object["kind"] == "StatefulSet").context("no members")
}

fn headless(objects: &[Json]) -> Result<&Json> {
    objects.iter().find(|object| object["spec"]["clusterIP"] == "None").context("no service")
}

/// The secrets that a member's peer port uses.
struct Port<'a> {
    presented: &'a str,
    trusted: Vec<&'a str>,
}

impl<'a> Port<'a> {
    fn of(objects: &'a [Json]) -> Result<Self> {
        let pod = &members(objects)?["spec"]["template"]["spec"];
        let named = |path: &str, name: &str| {
            list(pod, path)
                .iter()
                .find(|item| item["name"] == name)
                .with_context(|| name.to_owned())
        };
        let volume = |variable: &str| {
            let path = word(named("/containers/0/env", variable)?, "/value");
            let mut mounts = list(pod, "/containers/0/volumeMounts").iter();
            let mount = mounts.rfind(|mount| path.starts_with(word(mount, "/mountPath")));
            named("/volumes", word(mount.context("no mount")?, "/name"))
        };
        let authorities = volume("ETCD_PEER_TRUSTED_CA_FILE")?;
        let trusted = match list(authorities, "/projected/sources") {
            [] => vec![word(authorities, "/secret/secretName")],
            sources => sources.iter().map(|source| word(source, "/secret/name")).collect(),
        };
        Ok(Self { presented: word(volume("ETCD_PEER_CERT_FILE")?, "/secret/secretName"), trusted })
    }
}

fn issuer<'a>(objects: &'a [Json], secret: &str) -> Option<&'a str> {
    let certificate = objects.iter().find(|object| object["spec"]["secretName"] == secret)?;
    Some(word(certificate, "/spec/issuerRef/name"))
}

fn trusted_issuers(objects: &[Json]) -> Result<Vec<&str>> {
    let secrets = Port::of(objects)?.trusted.into_iter();
    secrets.map(|secret| issuer(objects, secret).context("no certificate")).collect()
}

#[test]
fn the_peer_port_of_a_new_installation_has_its_own_authority() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    let given = json!({ "peerIssuerRef": { "name": "members" } });
    for (settings, name, is_made) in
        [(json!({}), "db-conclave-peer", true), (given, "members", false)]
    {
        let objects = helm.render(&folder(), &managed_with(settings))?;
        assert_eq!(trusted_issuers(&objects)?, [name]);
        assert_eq!(issuer(&objects, "db-conclave-client-tls"), Some("ca"));
        assert_eq!(objects.iter().any(|object| object["kind"] == "Issuer"), is_made);
    }
    Ok(())
}

/// During a step, a pod of the former step can have the former or the new contents of its secrets.
#[test]
fn members_accept_each_other_during_each_step() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    let render = |step| helm.render(&folder(), &managed_with(json!({ "peerAuthority": step })));
    let all = STEPS.into_iter().map(render).collect::<Result<Vec<_>>>()?;
    for (old, new) in all.iter().zip(&all[1..]) {
        let pods = [(old, old), (old, new), (new, new)];
        let issuer_of = |secret, contents| issuer(contents, secret).or(issuer(old, secret));
        let mut presented = BTreeSet::new();
        for (template, contents) in pods {
            presented.insert(issuer_of(Port::of(template)?.presented, contents));
        }
        for (template, contents) in pods {
            let secrets = Port::of(template)?.trusted.into_iter();
            let trusted = BTreeSet::from_iter(secrets.map(|secret| issuer_of(secret, contents)));
            assert!(presented.is_subset(&trusted), "{presented:?} and {trusted:?}");
        }
    }
    assert_eq!(trusted_issuers(&all[0])?, ["ca"]);
    assert_eq!(trusted_issuers(&all[3])?, ["db-conclave-peer"]);
    Ok(())
}

/// cert-manager writes the root into `ca.crt`, also if the issuer is an intermediate.
#[test]
fn the_peer_port_trusts_only_the_operators_issuer_once_all_members_use_it() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    for step in ["trust-both", "switch", "separate"] {
        let settings = json!({ "peerAuthority": step, "peerIssuerRef": { "name": "members" } });
        let objects = helm.render(&folder(), &managed_with(settings))?;
        let variables = list(members(&objects)?, "/spec/template/spec/containers/0/env");
        let strict = json!({ "name": "CONCLAVE_PEER_ONLY_OWN_ISSUER", "value": "true" });
        assert_eq!(variables.contains(&strict), step == "separate", "{step}");
    }
    Ok(())
}

#[test]
fn an_upgrade_keeps_the_authority_and_skips_no_step() -> Result<()> {
    let Some(helm) = Helm::find() else { return Ok(()) };
    let lookups = [
        r#"lookup "apps/v1" "StatefulSet" .Release.Namespace"#,
        r#"lookup "v1" "Service" .Release.Namespace"#,
    ];
    let chart = in_upgrade("_authority.tpl", &lookups)?;
    // An empty step stands for a chart of 0.1.2, or for a missing setting.
    for (running, restarted, wanted, result) in [
        ("", 3, "", "shared"),
        ("separate", 3, "", "separate"),
        ("switch", 2, "", "switch"),
        ("", 3, "trust-both", "trust-both"),
        ("separate", 3, "switch", "switch"),
        ("", 3, "separate", "first upgrade with certManager.peerAuthority=trust-both"),
        ("separate", 3, "shared", "first upgrade with certManager.peerAuthority=switch"),
        ("trust-both", 2, "switch", "wait until"),
    ] {
        let former = helm.render(&folder(), &managed_with(json!({ "peerAuthority": running })))?;
        let mut set = members(&former)?.clone();
        set["status"] = json!({ "updatedReplicas": restarted });
        let service = if running.is_empty() { &json!({}) } else { headless(&former)? };
        let mut values = managed_with(json!({ "peerAuthority": wanted }));
        values["global"] = json!({ "db-conclave": set, "db-conclave-headless": service });
        match helm.render(chart.path(), &values) {
            Ok(objects) => {
                let step =
                    word(headless(&objects)?, "/metadata/annotations/conclave~1peer-authority");
                assert_eq!(step, result, "from {running:?} to {wanted:?}");
            }
            Err(error) => {
                assert!(!STEPS.contains(&result) && error.to_string().contains(result), "{error}");
            }
        }
    }
    Ok(())
}
