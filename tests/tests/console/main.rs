//! Tests the console in a real browser. The console is the web page that each node serves. The
//! tests of one process share one cluster. Tests that stop nodes or create users have their own
//! cluster.
//!
//! If Chromium's driver, `chromedriver`, is not installed, the tests are skipped.

mod access;
mod cluster;
mod command;
mod editing;
mod fleet;
mod keys;
mod site;
mod trouble;
mod views;
