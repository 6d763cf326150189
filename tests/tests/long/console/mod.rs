//! Tests the console in a real browser. The console is the web page that each node serves. Each
//! test starts a cluster and a browser, which takes seconds. Most tests therefore run several
//! *checks*, one after the other (`Site::check_all`).
//!
//! If Chromium's driver, `chromedriver`, is not installed, the tests are skipped.

mod access;
mod cluster;
mod command;
mod editing;
mod fleet;
mod keys;
mod recovery;
mod site;
mod trouble;
mod views;
