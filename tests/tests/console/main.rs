//! Tests the console in a real browser. The console is the web page that each node serves. The
//! tests of one run share one browser and one cluster. Tests that stop nodes or create users have
//! their own cluster.
//!
//! If Chromium is not installed, the tests are skipped.

mod access;
mod cluster;
mod editing;
mod keys;
mod site;
mod trouble;
mod views;
