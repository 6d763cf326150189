//! Tests small runs of the benchmarks, and the demonstration with stores.

use std::process::Command;

/// Runs the benchmarks on Conclave, and returns their output.
fn run(arguments: &[&str]) -> String {
    output_of(env!("CARGO_BIN_EXE_conclave-benches"), arguments)
}

/// Runs a program of this package, and returns its output.
fn output_of(program: &str, arguments: &[&str]) -> String {
    output_and_notes_of(program, arguments).0
}

/// Runs a program of this package, and returns its standard output and its standard error.
fn output_and_notes_of(program: &str, arguments: &[&str]) -> (String, String) {
    let node = xtask::workspace::tested_node().expect("the node is built");
    let mut command = Command::new(program);
    let output = command.arg("--conclave").arg(node).args(arguments).output();
    let output = output.expect("the program starts");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let notes = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{text}{notes}");
    (text, notes)
}

/// The cells of the table rows that begin with `start`.
fn rows<'a>(text: &'a str, start: &str) -> Vec<Vec<&'a str>> {
    let rows = text.lines().filter(|line| line.starts_with(start));
    rows.map(|row| row.trim_matches(['|', ' ']).split(" | ").collect()).collect()
}

#[test]
fn tenants_with_tls_and_users_keep_their_objects_and_leases_when_all_nodes_restart() {
    let command = "--only fleet --kind real --tenants 2 --objects 200 --rate 20 --seconds 1 \
                   --compact-seconds 0.4 --passwords --restart --memory-mib 256 \
                   --node-flag=--bcrypt-cost=4";
    let text = run(&command.split(' ').collect::<Vec<_>>());
    assert!(text.contains(" and 0 errors; 0 lost leases; "), "{text}");
    let row = &rows(&text, "| 2 real |")[0];
    assert!(row[4..7].iter().all(|time| time.parse::<f64>().unwrap() > 0.0), "{text}");
    assert!(row[9].parse::<u64>().unwrap() > 0, "no anonymous memory: {text}");
    assert_eq!(row[14..], ["0", "0"], "{text}");
}

/// The benchmark itself fails if a method has no row.
#[test]
fn each_method_of_the_api_is_timed() {
    let text = run(&["--only=calls", "--share=0.003", "--node-flag=--bcrypt-cost=4"]);
    let setups = rows(&text, "| conclave | KV/Range | one key |").into_iter().map(|row| row[3]);
    assert_eq!(Vec::from_iter(setups), ["base", "json", "forwarded", "million", "kubernetes"]);
}

#[test]
fn the_commands_are_timed_with_few_and_with_more_stores() {
    let text = run(&["--only=commands", "--stores=10"]);
    assert_eq!(rows(&text, "| `node drain --wait` |").len(), 1, "{text}");
}

#[test]
fn a_tiny_giant_writes_watches_compacts_and_lists_in_both_ways() {
    let command = "--only giant --pods 600 --load 0.05 --seconds 1 --list-seconds 0.5 \
                   --compact-seconds 0.6";
    let text = run(&command.split(' ').collect::<Vec<_>>());
    let row = &rows(&text, "| conclave | 55 |")[0];
    assert!(row[2..7].iter().all(|time| time.parse::<f64>().unwrap() > 0.0), "{text}");
    assert_eq!(row[13..15], ["1", "0"], "{text}");
}

#[test]
fn a_tiny_giant_with_tls_and_an_archive_reports_each_interval() {
    let command = "--only giant --subject conclave-tls --archive --pods 600 --load 0.05 \
                   --seconds 2 --interval-seconds 1";
    let arguments: Vec<_> = command.split(' ').collect();
    let (text, notes) = output_and_notes_of(env!("CARGO_BIN_EXE_conclave-benches"), &arguments);
    assert_eq!(rows(&text, "| conclave").len(), 1, "{text}");
    let lines: Vec<_> = notes.lines().filter(|line| line.contains(" s: node ")).collect();
    assert_eq!(lines.len(), 2, "{notes}");
    assert!(lines.iter().all(|line| line.starts_with("conclave-tls: ")), "{notes}");
    assert!(lines.iter().all(|line| line.contains(", keys 6")), "{notes}");
}

#[test]
fn a_store_is_filled_compacted_restarted_moved_saved_and_rewound_beside_a_tenant() {
    let text = run(&["--only", "upkeep", "--store-gb", "0.001", "--small-tenants", "1"]);
    let rows = rows(&text, "| 0.001 |");
    let steps: Vec<_> = rows.iter().map(|row| row[1]).collect();
    assert_eq!(steps, ["fill", "compact", "restart", "move", "save", "rewind"], "{text}");
    assert!(rows.iter().all(|row| row[3] != "0" && row[6] == "0"), "{text}");
}

#[test]
fn the_failover_is_measured_for_both_failures_with_one_and_with_many_stores() {
    let text = run(&["--only", "failover", "--stores", "5", "--rounds", "1", "--seconds", "0"]);
    assert_eq!(rows(&text, "| conclave | 1 |").len(), 2, "{text}");
    assert_eq!(rows(&text, "| conclave | 5 |").len(), 2, "{text}");
}

#[test]
fn clients_of_the_go_library_are_measured_beside_a_sick_node() {
    if xtask::workspace::on_path("go").is_none() {
        return xtask::skipped::record("the benchmark with a sick node needs Go");
    }
    let text = run(&["--only", "sick", "--faults", "healthy,cut-link", "--seconds", "4"]);
    let rows = rows(&text, "| conclave |");
    // A call fails after a fixed time, so the number of failures depends on the machine.
    assert_eq!(rows[0][1], "it is healthy", "{text}");
    assert!(rows[1][4].parse::<f64>().unwrap() > 0.0, "{text}");
}

#[test]
fn a_small_store_grows_and_comes_back() {
    let directory = tempfile::tempdir().unwrap();
    let plot = directory.path().join("growth.svg");
    let size = ["--grow-keys", "2000", "--grow-clients", "16", "--nodes", "1", "--plot"];
    let text = run(&[&size[..], &[plot.to_str().unwrap()]].concat());
    assert!(
        text.lines().any(|line| line.starts_with("conclave") && line.contains(" 2000 ")),
        "{text}"
    );
    assert!(std::fs::read_to_string(plot).unwrap().contains("<polyline"));
}

#[test]
fn a_few_stores_are_created_and_used() {
    let text = run(&["--stores", "3", "--idle-seconds", "0", "--only", "create,first-request"]);
    let rows: Vec<&str> = text.lines().skip(2).collect();
    assert_eq!(rows.len(), 2, "{text}");
    assert!(rows[0].starts_with("| creation of 3 stores | "), "{text}");
    let first_put = "| first put in an idle store without data, 3 stores | ";
    assert!(rows[1].starts_with(first_put), "{text}");
}

#[test]
fn used_stores_are_measured_before_and_after_the_writes() {
    let load = ["--keys", "100", "--clients", "8", "--seconds", "0.2", "--warm-up", "0.1"];
    let text =
        run(&[&["--stores", "3", "--idle-seconds", "0", "--only", "used"], &load[..]].concat());
    for when in ["before the writes", "after the writes", "after 0 idle seconds"] {
        let (_, result) = text.split_once(&format!("3 stores, {when} | ")).expect(&text);
        assert!(result.split(' ').next().unwrap().parse::<u64>().unwrap() > 0, "{text}");
    }
    assert!(text.contains("| first put in an idle store with data, 3 stores | "), "{text}");
}

#[test]
fn a_round_that_is_too_short_for_an_answer_is_extended() {
    let size = ["--keys", "10", "--clients", "1", "--seconds", "0.000001", "--warm-up", "0"];
    let text = run(&[&["--only", "put", "--rounds", "3"], &size[..]].concat());
    assert!(text.lines().any(|line| line.starts_with("put")), "{text}");
}

#[test]
fn transactions_over_two_stores_succeed() {
    let size = ["--keys", "1000", "--clients", "8", "--seconds", "1", "--warm-up", "1"];
    let text = run(&[&["--only", "txn-across", "--rounds", "1"], &size[..]].concat());
    assert!(!text.contains(" errors, such as "), "{text}");
    assert!(text.lines().any(|line| line.starts_with("txn, two stores")), "{text}");
}

#[test]
fn each_view_of_the_console_is_measured() {
    let text = run(&["--console", "--keys", "1000", "--view-seconds", "0.2"]);
    assert!(text.starts_with("1000 keys, 100 leases, 2 locks, 10 watches, 1 stores"), "{text}");
    assert_eq!(text.matches("| additional CPU time with the view ").count(), 7, "{text}");
}

#[test]
fn the_demonstration_with_stores_loses_no_write() {
    let text = output_of(env!("CARGO_BIN_EXE_conclave-demo"), &["--stores"]);
    assert!(text.contains("kill -9 of ") && text.contains(" is empty after "), "{text}");
    assert!(text.ends_with("No acknowledged write is lost.\n"), "{text}");
}
