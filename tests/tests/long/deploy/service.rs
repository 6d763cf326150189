//! Checks the systemd unit.

use anyhow::{Context, Result};

use super::{configuration, read};

/// Returns the name and the value from each line that has the form `<prefix>name=value`.
fn variables(text: &str, prefix: &str) -> Vec<(String, String)> {
    let lines = text.lines().filter_map(|line| line.strip_prefix(prefix)?.split_once('='));
    let variables = lines.filter(|(name, _)| !name.starts_with('#'));
    variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[test]
fn the_service_starts_with_the_settings_in_its_files() -> Result<()> {
    let unit = read("deploy/systemd/conclave.service")?;
    let mut settings = variables(&unit, "Environment=");
    settings.extend(variables(&read("deploy/systemd/conclave.env")?, ""));
    let config = configuration(settings)?;
    assert_eq!(config.initial_cluster.len(), 3);
    let state = unit.lines().find_map(|line| line.strip_prefix("StateDirectory="));
    let state = state.context("no state directory")?;
    assert!(config.data_dir.starts_with(format!("/var/lib/{state}")), "{config:?}");
    Ok(())
}

#[test]
fn both_units_restart_the_node_except_after_a_failed_disk_or_a_removal() -> Result<()> {
    for path in ["deploy/systemd/conclave.service", "crates/cli/src/init/conclave.service"] {
        let unit = read(path)?;
        let (general, service) = unit.split_once("[Service]").context("no service")?;
        assert!(general.contains("\nStartLimitIntervalSec=0\n"), "{path}");
        assert!(service.contains("\nRestart=always\nRestartPreventExitStatus=3 4\n"), "{path}");
    }
    Ok(())
}
