//! A stand-in for cert-manager, whose images cannot be pulled. It reads the chart's `Certificate`
//! and `Issuer` objects from the API server, and writes their secrets.

use std::collections::BTreeMap;

use anyhow::Result;
use conclave_tls::{Authority, Subject};
use serde_json::{Value as Json, json};

use super::control_plane::Kubernetes;
use crate::yaml::{list, word};

/// The issuer that the operator has made.
pub(super) const ISSUER: &str = "company";

pub(super) struct CertManager {
    /// The authorities, by the name of their secret.
    authorities: BTreeMap<String, Authority>,
    /// The specification from which each secret was made.
    issued: BTreeMap<String, Json>,
}

impl CertManager {
    pub(super) fn install(kubernetes: &Kubernetes) -> Result<Self> {
        for (kind, plural) in [("Certificate", "certificates"), ("Issuer", "issuers")] {
            let any = json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
            let mut version = json!({ "name": "v1", "served": true, "storage": true });
            version["schema"] = json!({ "openAPIV3Schema": any });
            kubernetes.apply(&json!({
                "apiVersion": "apiextensions.k8s.io/v1",
                "kind": "CustomResourceDefinition",
                "metadata": { "name": format!("{plural}.cert-manager.io") },
                "spec": {
                    "group": "cert-manager.io",
                    "scope": "Namespaced",
                    "names": { "kind": kind, "plural": plural },
                    "versions": [version],
                },
            }))?;
        }
        kubernetes.kubectl("wait customresourcedefinitions --all --for=condition=Established")?;
        kubernetes.apply(&json!({
            "apiVersion": "cert-manager.io/v1",
            "kind": "Issuer",
            "metadata": { "name": ISSUER },
            "spec": { "ca": { "secretName": ISSUER } },
        }))?;
        let authorities = BTreeMap::from([(ISSUER.to_owned(), Authority::new(ISSUER)?)]);
        Ok(Self { authorities, issued: BTreeMap::new() })
    }

    /// The authority of the operator's issuer.
    pub(super) fn authority(&self) -> &Authority {
        &self.authorities[ISSUER]
    }

    /// Lets the next [`issue`](Self::issue) renew all certificates, with new keys.
    pub(super) fn expire(&mut self) {
        self.issued.clear();
    }

    /// Writes the secret of each new or changed certificate whose issuer is ready.
    pub(super) fn issue(&mut self, kubernetes: &Kubernetes) -> Result<()> {
        let all = kubernetes.read("certificates.cert-manager.io,issuers.cert-manager.io")?;
        let of_kind = |kind| list(&all, "/items").iter().filter(move |item| item["kind"] == kind);
        for certificate in of_kind("Certificate") {
            let spec = &certificate["spec"];
            let secret = word(spec, "/secretName");
            let is_named = |issuer: &&Json| issuer["metadata"]["name"] == spec["issuerRef"]["name"];
            let Some(issuer) = of_kind("Issuer").find(is_named) else { continue };
            if spec["isCA"] == true && issuer["spec"]["selfSigned"].is_object() {
                let new = Authority::new(word(spec, "/commonName"))?;
                self.authorities.entry(secret.to_owned()).or_insert(new);
            } else if let Some(authority) =
                self.authorities.get(word(issuer, "/spec/ca/secretName"))
                && self.issued.get(secret) != Some(spec)
            {
                let names = list(spec, "/dnsNames").iter().map(|name| word(name, ""));
                let made = authority.issue(&Subject::new(word(spec, "/commonName"), names))?;
                kubernetes.apply(&json!({
                    "apiVersion": "v1",
                    "kind": "Secret",
                    "metadata": { "name": secret },
                    "stringData": {
                        "ca.crt": authority.certificate(),
                        "tls.crt": made.certificate,
                        "tls.key": made.key,
                    },
                }))?;
                self.issued.insert(secret.to_owned(), spec.clone());
            }
        }
        Ok(())
    }
}
