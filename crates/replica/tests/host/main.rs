//! Tests of the host without its threads. Some use a scripted core, and others use the real
//! engines.

mod addresses;
mod changes;
mod checkpoints;
mod cluster;
mod failover;
mod fixture;
mod forwards;
mod liveness;
mod many;
mod messages;
mod net;
mod proposals;
mod removal;
mod slow_disks;
mod snapshots;
