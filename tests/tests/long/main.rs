//! The tests of whole nodes that take long, or need programs of other projects. `cargo test` does
//! not build this program. `cargo xtask test NAME` runs some of its tests.

mod bad_input;
mod cluster;
mod commit;
mod console;
mod decoders;
mod deploy;
mod etcd_data;
mod limits;
mod manual;
mod real;
mod survivors;
mod whole;
mod yaml;
