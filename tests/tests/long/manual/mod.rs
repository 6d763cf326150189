//! Runs the shell blocks of the pages in `docs/operations`, as an operator would.
//!
//! Each machine of the manual is a directory, and each address is a free port on the loopback
//! interface. Apart from hosts, ports and the root of paths, the blocks run as they are printed.
//! `commands.sh` replaces the programs that would change the real machine.

pub(crate) mod blocks;
mod machine;
mod names;
mod procedures;
mod site;
mod systemd;
