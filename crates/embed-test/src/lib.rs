#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod changes;
mod clients;
mod difference;
mod faults;
mod group;
mod program;
mod rounds;
mod seeds;
mod simulation;
mod story;

pub use clients::Call;
pub use simulation::Simulation;
