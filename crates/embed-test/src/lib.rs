#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod absences;
mod changes;
mod clients;
mod difference;
mod faults;
mod group;
mod program;
mod remote;
mod rounds;
mod seeds;
mod simulation;
mod story;

pub use clients::Call;
pub use remote::Remote;
pub use simulation::Simulation;
